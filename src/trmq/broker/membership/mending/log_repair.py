"""`LogRepair`: fetches the damaged places of a log from the other members, in any mode and in any role.

The logs of a group are equal byte for byte, but a member's tail may have diverged. So a copy is written only with a proof that it is this
log's own record. Any of three is enough:

1. The record agrees with the checksum that this broker has saved for it.
2. The member has the sound record that follows the damage. Equal records have equal logs before them.
3. The member's log has the same epoch at that offset.

A record that no member has splits its place. The repair goes on behind it, so only the records without a copy stay damaged.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from trmq.common.damage_report import DamageReport, Finding
from trmq.errors import DiskFull, TooManyFiles
from trmq.log.base.config import StoreConfig
from trmq.log.base.damage import Place
from trmq.log.base.placeholder import is_placeholder, leading_placeholders_size, placeholders_in
from trmq.log.base.retention import copying_stops
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.mending.giving_up import drop_checksums
from trmq.log.mending.patch import Patch
from trmq.replica.epochs import EpochList

from .members import Copy, Members, is_any_silent

logger = logging.getLogger("trmq.broker")

_KEY = "log "
GIVE_UP = "run `trmq ha give-up` with this broker's address"


class LogRepair:
    """Repairs the places of one log, and keeps the broker's `report` in line with them."""

    def __init__(
        self,
        log: CommitLog,
        members: Members,
        report: DamageReport,
        epochs: Callable[[], EpochList],
        config: Callable[[], StoreConfig],
        remedy: str = GIVE_UP,
    ) -> None:
        self.remedy = remedy
        """How the operator gives records up now."""
        self._log = log
        self._members = members
        self._report = report
        self._epochs = epochs
        self._config = config
        self._keys: dict[Place, str] = {}
        self._obstacles: dict[Place, str] = {}
        """For the operator: what the repair of each lasting place waits for."""

    def update_report(self) -> None:
        """Give each damaged place a finding, and withdraw the findings of the places that are gone."""
        damage = self._log.damage
        self._keys = {place: self._keys.get(place) or f"{_KEY}{place.start}" for place in damage.places}
        self._obstacles = {place: text for place, text in self._obstacles.items() if place in self._keys and place.is_lasting}
        for key in [key for key in self._report.findings if key.startswith(_KEY) and key not in self._keys.values()]:
            self._report.withdraw(key)
        for place, key in self._keys.items():
            then = self._obstacles.get(place, "the broker looks for an intact copy in its group")
            if place.is_lasting and not place.lacks_room:
                then = f"{then}, or {self.remedy} to lose these records"
            if place.content:
                then = f"the damaged part contains {place.content}; {then}"
            self._report.note(key, Finding(damage.path_of(place), f"{damage.describe(place)}; {then}", place.is_lasting))

    async def attempt(self, place: Place) -> list[Copy] | None:
        """Try to repair a place. Returns None after a success, and else each member's answer for the first record that stays damaged.

        Later records without a copy may become places of their own. Raises `Obsolete`, `DiskFull` and `DiskFailed`.
        """
        patch = Patch(self._log, place)
        if not await patch.measure():
            self._close(place, "without a copy: its records are intact")
            return None
        self.update_report()
        addresses = await self._members.addresses()
        first_refusals = await self._fill(patch, addresses)
        refusals = first_refusals
        while refusals is not None and (at := await self._next_copy(patch, refusals)) is not None:
            patch = Patch(self._log, self._log.damage.split(patch.place, at))
            refusals = await self._fill(patch, addresses)
        return None if first_refusals is None else list(first_refusals.values())

    async def _fill(self, patch: Patch, addresses: list[str]) -> dict[str, Copy] | None:
        """Write records from the place's start on. Returns None if it is whole, and else the answers for the next record, by address."""
        place = patch.place
        while True:
            start = place.start
            refusals = {}
            for address in addresses:
                refusal = await self._copy_from(address, patch)
                if refusal is None:
                    self._close(place, f"from the copy at {address}")
                    return None
                refusals[address] = refusal
            # Otherwise one member had a part, and an earlier one may have the next.
            if place.start == start and not await self._take_placeholders(patch, refusals):
                return refusals
            if place.start == place.end:
                self._log.damage.remove(place)
                self.update_report()
                return None

    async def _next_copy(self, patch: Patch, refusals: dict[str, Copy]) -> int | None:
        """The log offset of the first later record of the place that a member has, with a proof. None if there is none."""
        found = [await self._next_copy_at(address, patch, refusal) for address, refusal in refusals.items()]
        first = min((at for at in found if at is not None), default=None)
        patch.check_current()
        return first

    async def _next_copy_at(self, address: str, patch: Patch, copy: Copy) -> int | None:
        """Like `_next_copy` for one member, whose answer for the place's start is `copy`. It passes over damage and placeholders."""
        place = patch.place
        at = place.start
        while at < (later := max(copy.damage_end, at + leading_placeholders_size(copy.records))) < place.end:
            at = later
            copy = await self._members.fetch(address, at, min(PIECE_BYTES, place.end - at))
            if copy.verdict == "copy" and not is_placeholder(copy.records):
                is_same_log = await self._has_following_record(address, patch) or self._has_same_epoch(place, at, copy)
                return at if await patch.proven_end(copy.records, at, is_same_log=is_same_log) > at else None
        return None

    async def _take_placeholders(self, patch: Patch, refusals: dict[str, Copy]) -> bool:
        """Write the placeholders of a member at which an operator has given these records up. Returns whether it did."""
        place = patch.place
        if is_any_silent(refusals.values()):
            return False
        for address, copy in refusals.items():
            if not is_placeholder(copy.records):
                continue
            if await self._has_following_record(address, patch) or self._has_same_epoch(place, place.start, copy):
                start = place.start
                if end := await patch.write_placeholders(copy.records):
                    await drop_checksums(self._log, start, end)
                    place.start = end
                    logger.warning(
                        "the log from offset %d to %d is given up, so its messages are lost: it is damaged, and an operator has "
                        "discarded the same part at the broker at %s",
                        start,
                        end,
                        address,
                    )
                    return True
        return False

    def note_lasting(self, place: Place, refusals: Sequence[Copy]) -> None:
        """Tell the operator and the waiting readers that the place has no sound copy. `refusals` are the members' answers."""
        self._note_obstacle(place, _why_no_copy(refusals), lacks_room=False)

    def note_no_room(self, place: Place, error: DiskFull) -> None:
        """Like `note_lasting`, for a repair that waits for disk space or for a descriptor."""
        remedy = "raise the limit of open files" if isinstance(error, TooManyFiles) else "free some space, but delete no file of the broker"
        self._note_obstacle(place, f"the repair waits for room ({error}), and then goes on by itself: {remedy}", lacks_room=True)

    def _note_obstacle(self, place: Place, text: str, *, lacks_room: bool) -> None:
        is_another_cause = place.is_lasting and place.lacks_room != lacks_room
        place.is_lasting = True
        place.lacks_room = lacks_room
        self._obstacles[place] = text
        self.update_report()
        if is_another_cause and place in self._keys:  # the report logs a finding only once
            logger.error("%s", self._report.findings[self._keys[place]].text)
        self._log.damage.changed.notify_all()

    def _why_no_room(self) -> str | None:
        """Why the repair must take no further disk space, or None. It stops where a slave stops copying, so votes and tables still fit."""
        usage = self._log.disk.usage(self._log.folder)
        return None if copying_stops(self._config(), usage) is None else f"the disk is {usage:.0%} full"

    async def _copy_from(self, address: str, patch: Patch) -> Copy | None:
        """Write as much of the place as this member has. Returns its first useless answer, or None if the place is whole."""
        place = patch.place
        has_same_end: bool | None = None
        while place.start < place.end:
            copy = await self._members.fetch(address, place.start, min(PIECE_BYTES, place.end - place.start))
            if copy.verdict != "copy":
                return copy
            if has_same_end is None:
                has_same_end = await self._has_following_record(address, patch)
            # Another member may still have the records that this one has given up.
            given_up = placeholders_in(copy.records)
            records = copy.records[: given_up[0].start] if given_up else copy.records
            is_same_log = has_same_end or self._has_same_epoch(place, place.start, copy)
            if not await patch.write(records, is_same_log=is_same_log, no_room=self._why_no_room()):
                return copy
        return None

    def _has_same_epoch(self, place: Place, start: int, copy: Copy) -> bool:
        """Whether the part of a copy from log offset `start` to the end of the place has this log's epoch."""
        last = min(place.end, start + len(copy.records)) - 1
        return 0 < copy.epoch == self._epochs().at(start).number == self._epochs().at(last).number

    async def _has_following_record(self, address: str, patch: Patch) -> bool:
        own = await patch.following_record()
        return bool(own) and (await self._members.fetch(address, patch.place.end, len(own))).records == own

    def _close(self, place: Place, how: str) -> None:
        self.update_report()
        if place in self._keys:  # else retention has removed it meanwhile
            self._report.note_repaired(self._keys[place], how)
            self._log.damage.remove(place)


def _why_no_copy(refusals: Sequence[Copy]) -> str:
    """Say why these answers have brought no copy, and what may bring one."""
    if unable := ", ".join(copy.member for copy in refusals if copy.verdict == "unable"):
        return f"{unable} may have an intact copy, but Apache's broker and trmq before 0.5.0 cannot send one: upgrade that broker"
    if other := next((copy.member for copy in refusals if copy.verdict == "copy" and not is_placeholder(copy.records)), ""):
        return f"the broker at {other} has records there, but nothing proves that they belong to this log: start the other brokers"
    silent = ", ".join(copy.member for copy in refusals if copy.verdict == "silent")
    return f"no broker of the group that answers has an intact copy: start {silent or 'any broker of the group that is stopped'}"
