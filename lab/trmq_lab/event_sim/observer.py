"""Reads a node's log straight from its disk, past the broker, and keeps track of the sectors that a fault has altered."""

from __future__ import annotations

from trmq_lab.event_sim.disk import EventSimDisk
from trmq_lab.event_sim.store import SEGMENT, visible

SECTOR = 512


class LogObserver:
    def __init__(self, disk: EventSimDisk) -> None:
        self.disk = disk
        self.damaged: dict[int, tuple[bytes, bytes]] = {}
        """Log offset of each altered sector -> its bytes before and after."""
        self.same = self.safe = 0
        """The log is known to equal the master's below `same`, and to be durable below `safe`."""
        self.own_tail = False
        """The node was a master, and has sent no report since."""

    def common_end(self, master: LogObserver, end: int) -> int:
        """The offset, at most `end`, up to which this log equals the master's."""
        if self is master:
            self.same = end
        if self.same < end:
            mine = self.raw(self.same, end)
            theirs = master.raw(self.same, end)
            if (self.damaged or master.damaged) and mine != theirs:  # the copy may be older than the damage, or newer
                good = self.sound(self.same, end)
                better = master.sound(self.same, end)
                mine = bytes(t if m in (t, b) or g in (t, b) else m for m, g, t, b in zip(mine, good, theirs, better, strict=True))
            self.same += common_prefix(mine, theirs)
        return min(self.same, end)

    def durable_end(self, end: int) -> int:
        """The offset up to which a log that ends at `end` would survive a power cut."""
        if self.safe < end:
            self.safe += common_prefix(self.raw(self.safe, end, durable=True), self.raw(self.safe, end))
        return self.safe

    def raw(self, start: int, end: int, *, durable: bool = False) -> bytes:
        """Bytes of the log's files, zeros where there are none."""
        view = self.disk.durable_names if durable else self.disk.names_now
        parts = []
        while start < end:
            base = start - start % SEGMENT
            stop = min(end, base + SEGMENT)
            inode = view.get(f"commitlog/{base:020d}")
            layer = b"" if inode is None else inode.durable if durable else inode.cache
            parts.append(bytes(layer[start - base : stop - base]).ljust(stop - start, b"\0"))
            start = stop
        return b"".join(parts)

    def sound(self, start: int, end: int) -> bytes:
        """Bytes of the log as they were before a fault altered them."""
        data = self.raw(start, end)
        if not self.damaged:
            return data
        found = bytearray(data)
        for at, (before, now) in self.damaged.items():
            low = max(at, start)
            high = min(at + len(now), end)
            if low < high:
                piece = bytes(found[low - start : high - start])
                found[low - start : high - start] = repaired(piece, before[low - at : high - at], now[low - at : high - at])
        return bytes(found)

    def truncated(self, end: int) -> None:
        """The log was truncated at `end`: forget the damage from there on."""
        left = {at: (before[: end - at], now[: end - at]) for at, (before, now) in self.damaged.items() if at < end}
        self.damaged = {at: (before, now) for at, (before, now) in left.items() if before != now}

    def undamaged(self) -> tuple[int, bytes]:
        """The log as it was before a fault altered it: its start and its bytes."""
        changed = []
        for at, (before, now) in self.damaged.items():
            inode = self.disk.names_now.get(f"commitlog/{at - at % SEGMENT:020d}")
            low = at % SEGMENT
            if inode is not None:
                seen = bytes(inode.cache[low : low + len(now)])
                inode.cache[low : low + len(seen)] = repaired(seen, before, now)
                changed.append((inode, low, seen))
        found = visible(self.disk)
        for inode, low, seen in changed:
            inode.cache[low : low + len(seen)] = seen
        return found

    def copied_damage(self, other: LogObserver) -> int:
        """Note and count the altered sectors that replication copied from another log. On the wire only a body has a checksum."""
        known = len(self.damaged)
        for at, (before, now) in other.damaged.items():
            mine = self.raw(at, at + len(now))
            if repaired(mine, before, now) != mine:
                self.damaged.setdefault(at, (before, now))
        return len(self.damaged) - known

    def alter(self, number: int, *, misdirect: bool) -> bool:
        """Flip bits of a sector of the log, or overwrite it with another sector. False if nothing changed."""
        start, data = visible(self.disk)
        sectors = range(start, start + len(data), SECTOR)
        if not sectors:
            return False
        at = sectors[number % len(sectors)]
        before = data[at - start : at - start + SECTOR]
        if misdirect:
            other = sectors[(number + 1 + number // 7) % len(sectors)]
            return self._overwrite(at, before, self.raw(other, other + len(before)))
        return self._overwrite(at, before, bytes(byte ^ 0x41 if n % 64 == number % 64 else byte for n, byte in enumerate(before)))

    def _overwrite(self, at: int, before: bytes, now: bytes) -> bool:
        """Change a sector on the platter and in the page cache, unless it has unsynced writes."""
        low = at % SEGMENT
        high = at % SEGMENT + len(now)
        inode = self.disk.names_now[f"commitlog/{at - low:020d}"]
        if before == now or any(offset < high and (piece is None or offset + len(piece) > low) for offset, piece in inode.dirty):
            return False
        inode.cache[low:high] = inode.durable[low:high] = now
        self.damaged[at] = (before, now)
        return True


def common_prefix(one: bytes, other: bytes) -> int:
    """The number of equal bytes at the start of two strings of one length."""
    return len(one) if one == other else len(one) - ((int.from_bytes(one) ^ int.from_bytes(other)).bit_length() + 7) // 8


def repaired(seen: bytes, before: bytes, now: bytes) -> bytes:
    """Undo in `seen` the damage that changed `before` to `now`. Bytes that were overwritten since stay unchanged."""
    altered = [n for n, (b, a) in enumerate(zip(before, now, strict=True)) if b != a and n < len(seen)]
    left = [n for n in altered if seen[n] == now[n]]
    if len(left) * 2 <= len(altered):
        return seen
    found = bytearray(seen)
    for n in left:
        found[n] = before[n]
    return bytes(found)
