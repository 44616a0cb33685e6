"""Real logs on a simulated disk: which tail a slave gives up, and how much of a copied log it takes for committed."""

from __future__ import annotations

from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from unittest import mock

import trio

from property.decisions.drilled import Drilled, clauses_of
from property.decisions.epoch_drills import change_masters, read_epoch_files
from simulated.log.store_world import SMALL, Machine, put
from trmq.common.record import HEAD_V4
from trmq.config import BrokerConfig
from trmq.errors import Unreadable
from trmq.log import open_store
from trmq.replica import divergence
from trmq.replica.epoch_session import EpochSession
from trmq.replica.epoch_transfer import FRAME, TRANSFER
from trmq.replica.join_protocol import SlaveJoin
from trmq.replica.slave_session import CannotFollow, MasterAddress
from trmq.sim.determinism import run_seeded
from trmq_specs.elections import FrameCopied
from trmq_specs.ha_transfer import OutlivedLogJudged, TailJudged

DAMAGE = {"size, by megabytes": 1, "size, by segments": 2, "size": 3, "magic": 5, "body": HEAD_V4.size}
"""The place of a changed byte in its record."""
REPAIR_S = 1
PATIENCE_S = 60
"""A slave that has not decided by then counts as one that keeps its tail."""


class Log:
    """A store whose records are known. Those of the topic "progress" are expendable."""

    async def fill(self, dice, topics):
        self.machine = Machine()
        self.service = await open_store(self.machine, SMALL)
        self.store = self.service.store
        self.store.log.begin_at(dice.choice((0, 2 * SMALL.segment_size)))
        self.places = []
        self.times = []
        for topic in topics:
            self.machine.now_ms += 1
            self.times.append(self.machine.now_ms)
            self.places.append(put(self.service, topic, 0, b"x" * dice.choice((1, 1, 1, 30, 300))))
            self.store.commit()
        self.ends = [place.phy_offset + place.size for place in self.places]
        return self

    def damage_one_of(self, places, dice):
        offset = dice.choice(places).phy_offset + dice.choice(list(DAMAGE.values()))
        mask = dice.choice((1, 64, 128))
        segment = self.store.log.segment_at(offset)
        (byte,) = segment.file.read_at(offset - segment.base, 1)
        segment.file.write_at(offset - segment.base, bytes([byte ^ mask]))

    @asynccontextmanager
    async def repairing_in_vain(self):
        """The broker tries to repair each damaged place, and no member has a copy of a diverged record."""
        damage = self.store.log.checked.damage

        async def find_no_copy():
            await trio.sleep(REPAIR_S)
            for place in damage.places:
                place.is_lasting = True
            damage.changed.notify_all()

        async with trio.open_nursery() as repairs:
            repairs.start_soon(find_no_copy)  # for the places that are known already
            with mock.patch.object(damage, "on_change", partial(repairs.start_soon, find_no_copy)):
                yield


def in_trio(drill):
    """With a small `STEP`, a short log needs both levels of the search."""

    def play(dice):
        async def main():
            return [event async for event in drill(dice)]

        with mock.patch.object(divergence, "STEP", dice.choice((1, 2, 3, divergence.STEP))):
            return run_seeded(main, 0)

    return play


async def _truncation(log, shared, low, *, was_master):
    """Ask where the slave truncates, if its master has the first `shared` records from the offset `low` on."""
    of_master = {place.phy_offset: bytes(log.store.log.read(place.phy_offset, place.size)) for place in log.places[:shared]}

    async def same(offset, record):
        return offset >= low and of_master.get(offset) == record

    rules = SlaveJoin(log.store, was_master=was_master)
    with trio.move_on_after(PATIENCE_S), suppress(CannotFollow, Unreadable):
        return (await rules.truncation("master", low, log.store.max_phy, same, is_expendable=lambda one: one.topic == "progress")).at
    return None


@in_trio
async def diverge(dice):
    """The tail is mostly expendable. In the end, one of its records is damaged."""
    topics = ["orders"] * dice.randint(1, 14) + ["progress"] * dice.randint(1, 12)
    if dice.random() < 0.3:
        topics[-dice.randint(1, len(topics))] = "orders"
    log = await Log().fill(dice, topics)
    first_of_tail = topics.index("progress") if "progress" in topics else len(topics) - 1
    for shared in dice.randrange(len(topics)), dice.randrange(len(topics)), first_of_tail:
        low = dice.choice([log.store.min_phy, dice.choice(log.store.log.segments).base])
        shared_end = log.ends[shared - 1] if shared and log.places[shared - 1].phy_offset >= low else None
        for was_master in False, True:
            at = await _truncation(log, shared, low, was_master=was_master)
            yield TailJudged(shared_end, was_master, has_messages="orders" in topics[shared:], is_damaged=False, truncates_at=at)
    log.damage_one_of(log.places[first_of_tail:], dice)
    has_messages = "orders" in topics[first_of_tail:]
    for was_master in dice.sample((False, True), 2):
        async with log.repairing_in_vain() if dice.random() < 0.5 else nullcontext():
            at = await _truncation(log, first_of_tail, 0, was_master=was_master)
        yield TailJudged(log.ends[first_of_tail - 1], was_master, has_messages, is_damaged=True, truncates_at=at)


@in_trio
async def be_outlived(dice):
    """The master's log begins after this one's end. In half of the logs, one of the last records is damaged."""
    log = await Log().fill(dice, ["orders"] * dice.randint(0, 20))
    is_damaged = bool(log.places) and dice.random() < 0.5
    if is_damaged:
        log.damage_one_of(log.places[-3:], dice)
    for expired_ms in log.machine.now_ms - 1, log.machine.now_ms:
        try:
            await SlaveJoin(log.store, was_master=False).new_copy("outlived", partial(int.__ge__, expired_ms))
        except (CannotFollow, Unreadable):
            yield OutlivedLogJudged(tuple(log.times), expired_ms, is_dropped=False, is_damaged=is_damaged)
        else:
            yield OutlivedLogJudged(tuple(log.times), expired_ms, is_dropped=True, is_damaged=is_damaged)


@in_trio
async def copy_from_an_elected_master(dice):
    """Each frame has one record or none. The slave learns of a later election on the way."""
    log = await Log().fill(dice, ["orders"] * 6)
    places = [place for place in log.places if place.phy_offset < log.store.min_phy + SMALL.segment_size]
    own, *missing = places
    ends = [own.phy_offset + own.size]
    frames_until_election = dice.randint(1, 12)
    master = MasterAddress(("127.0.0.1", 1), "master", token=1, epoch=1)
    config = BrokerConfig(flush_disk_type="ASYNC_FLUSH")
    session = EpochSession(config, log.store.log, master, ends[0], lambda: 0.0, lambda: frames_until_election > 0)
    session.sync_flush = True
    confirm = 0
    while missing:
        body = bytes(log.store.log.read(ends[-1], missing.pop(0).size)) if dice.random() < 0.7 else b""
        confirm = max(confirm, dice.choice(ends) + dice.choice((-1, 0, 0, 1, len(body))))
        session.receive(FRAME.pack(TRANSFER, len(body), ends[-1], 1, 0, confirm) + body)
        frames_until_election -= 1
        if body:
            ends.append(ends[-1] + len(body))
        reports = bool(session.report(ends[-1], ends[-1]))
        yield FrameCopied(tuple(ends), confirm, session.committed, bool(body), frames_until_election > 0, reports)


class TruncationDrills(Drilled):
    ALWAYS = {
        "Epochs say who wrote each byte, and where two logs diverge": ("P-EL-19", "P-EL-20"),
        "A slave serves what is committed, and acknowledges nothing to a deposed master": ("P-EL-21",),
        "A slave gives up only what the group can spare": ("P-HA-12", "P-HA-13"),
    }
    CLAUSES = clauses_of(ALWAYS)
    DRILLS = (change_masters, read_epoch_files, diverge, be_outlived, copy_from_an_elected_master)
