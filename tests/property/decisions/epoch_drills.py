"""Lists of epochs beside the logs that they describe. A log is a list that has the epoch of each byte, and 0 before the first election."""

from __future__ import annotations

import zlib

from trmq.common.generations import first_term, generation_of
from trmq.replica.epoch_session import common_end
from trmq.replica.epochs import Epoch, EpochList
from trmq_specs.elections import EpochFileRead, EpochsCompared, EpochsListed


class Replica:
    """It keeps its epochs as `Failover` does."""

    def __init__(self, log):
        self.log = log
        self.epochs = EpochList()

    def lead(self, number, size):
        self.epochs.append(Epoch(number, len(self.log)))
        self.log += [number] * size

    def trim(self):
        self.epochs.truncate_suffix(len(self.log))

    def follow(self, master, size):
        shared = [mine == theirs for mine, theirs in zip(self.log, master.log, strict=False)]
        self.log = master.log[: [*shared, False].index(False) + size]
        self.epochs = EpochList.decode(master.epochs.encode())

    def listing(self, start):
        """What the list says after retention has removed the log below `start`."""
        epochs = EpochList(self.epochs.entries)
        epochs.truncate_suffix(len(self.log))
        epochs.truncate_prefix(start)
        found = tuple((epochs.at(offset).number, epochs.end_of(offset)) for offset in range(start, len(self.log)))
        forced = tuple(self.log.index(number) for number in _first_epochs_of_generations(self.log))
        return EpochsListed(tuple(self.log), start, found, epochs.last_number, forced, tuple(epochs.forced_switches()))


def change_masters(dice):
    """Any replica may win, also with an old log. Some epochs stay empty, and some slaves copy only a part."""
    before_elections = dice.choice((0, 0, 1, 3))
    replicas = [Replica([0] * before_elections) for _ in range(3)]
    number = 0
    for _ in range(12):
        master, *slaves = dice.sample(replicas, 3)
        is_forced = dice.random() < 0.2
        number = first_term(generation_of(number) + 1) + 1 if is_forced else number + dice.choice((1, 1, 3))
        if dice.random() < 0.5 or any(epoch.start > len(master.log) for epoch in master.epochs.entries):
            master.trim()
        master.lead(number, dice.choice((0, 1, 1, 2, 5)))
        for slave in slaves[: dice.randint(0, 2)]:
            end = common_end(slave.epochs, len(slave.log), master.epochs, len(master.log))
            yield EpochsCompared(tuple(slave.log), tuple(master.log), end)
            slave.follow(master, dice.choice((0, 1, 2, 100)))
        replica = dice.choice(replicas)
        yield replica.listing(start=dice.choice((0, dice.randint(0, len(replica.log)))))


def _first_epochs_of_generations(log):
    """A log that begins before the first election does not say in which generation it began."""
    pairs = [(former, later) for former, later in zip([0, *log], log, strict=False) if former or log[0]]
    return [later for former, later in pairs if generation_of(later) > generation_of(former)]


def _apaches_file(entries, *, has_checksum):
    lines = "".join(f"{number}-{start}\n" for number, start in entries).encode()
    checksum = zlib.crc32(lines) % 2**31 if has_checksum else 0
    return f"{len(entries)}\n{checksum}\n".encode() + lines


def _read(text):
    try:
        return tuple(EpochList.decode(text).entries)
    except ValueError:
        return None


def read_epoch_files(dice):
    """Files of trmq and of Apache, whole and damaged. Without a checksum, only the count and the order can show damage."""
    count = dice.randint(0, 4)
    entries = tuple(zip(sorted(dice.sample(range(1, 400), count)), sorted(dice.sample(range(900), count)), strict=True))
    own = EpochList(Epoch(*entry) for entry in entries).encode()
    unchecked = _apaches_file(entries, has_checksum=False)
    for text in own, unchecked, _apaches_file(((0, 0), *entries), has_checksum=True):
        yield EpochFileRead(entries, _read(text), is_damaged=False)
    damaged = [own[: dice.randrange(len(own))]]
    for at in dice.choices(range(len(own)), k=8):
        damaged.append(own[:at] + bytes([dice.choice(b"0123456789-\n\0")]) + own[at + 1 :])
    if entries:
        number, start = entries[-1]
        replacement = number + 1, start  # the last epoch is empty
        yield EpochFileRead((*entries[:-1], replacement), _read(_apaches_file((*entries, replacement), has_checksum=True)), False)
        damaged += [unchecked[: unchecked.rindex(b"\n", 0, -1) + 1], unchecked + b"500-1000\n"]
        for wrong in (number, start + 1), (number - 1, start + 1), (number + 1, start - 1):
            damaged.append(_apaches_file((*entries, wrong), has_checksum=False))
    for text in damaged:
        yield EpochFileRead(entries, _read(text), is_damaged=True)
