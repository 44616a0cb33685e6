"""`Elector`: the rules by which a controller chooses the master of a broker group. No I/O.

`decide` applies them to requests, and `watch` when a master fails or should be relieved. "The set" is the group's SyncStateSet. A
*rebooted* broker may have lost acknowledged records in a power cut.

Source: ref:ha#5.4.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import attrs
from msgspec.structs import replace

from trmq.raft.election import COMPARE_S

from .liveness import Heard, Liveness
from .state import BrokerGroup, Member

EPOCH_MAX = 1 << 30
"""A higher epoch in a heartbeat is ignored, because epochs must fit 32 bits."""


@attrs.frozen
class Elector:
    """The rules for one group at one moment. It changes nothing. `unclean` allows a master from outside the SyncStateSet.

    A broker may be neither `alive` nor `dead`: see `liveness`.
    """

    group: BrokerGroup
    liveness: Liveness
    now: float
    unclean: bool

    def alive(self, id: int) -> bool:
        return self.liveness.alive(self.group, id, self.now)

    def dead(self, id: int) -> bool:
        return self.liveness.dead(self.group, id, self.now)

    @property
    def has_master(self) -> bool:
        return self.group.master is not None and not self.dead(self.group.master)

    @property
    def present(self) -> dict[int, Member]:
        """The members, without the old ids of brokers whose store was wiped.

        Such an id is dead, is outside the set, and has a later id at its address. It stays valid while the group has room for it, because
        its store may only have been out of reach.
        """
        members = self.group.members
        latest = {member.address: id for id, member in sorted(members.items())}
        return {id: one for id, one in members.items() if latest[one.address] == id or id in self.group.in_sync or not self.dead(id)}

    @property
    def awaited(self) -> list[int]:
        """The silent members of the set that may still run. An election waits for them, because one may have the best log."""
        return [id for id in self.group.in_sync if not self.alive(id) and self.now < self.liveness.missed_until(self.group, id, self.now)]

    def keeps_set(self, id: int) -> bool:
        """Whether the set can stay as it is if this broker becomes the master: true for a trmq broker in the set.

        Apache's broker must be alone in its set when it becomes the master. Otherwise it does not dispatch the end of its log before it
        serves, and uses queue offsets twice (`AutoSwitchHAService#changeToMaster`).
        """
        heard = self.liveness.last(self.group, id)
        return id in self.group.in_sync and heard is not None and heard.keeps_set

    def _heard(self, ids: Iterable[int]) -> dict[int, Heard]:
        """The last heartbeats of those of these brokers that are alive."""
        return {id: last for id in ids if self.alive(id) and (last := self.liveness.last(self.group, id))}

    def _candidates(self, ids: Iterable[int]) -> dict[int, Heard]:
        """The last heartbeats of those of these brokers that may be elected: the live ones that have not rebooted.

        A rebooted broker counts only if all have rebooted. The offsets in the others' heartbeats are too old for a comparison.
        """
        heard = self._heard(ids)
        return {id: one for id, one in heard.items() if not one.rebooted} or heard

    def compares_until(self, ids: Iterable[int]) -> float:
        """Return the time until which an election among `ids` waits to compare logs. -inf if it need not wait.

        If all live brokers of `ids` have rebooted, each may have lost records. The election then waits until all members of the set have
        reported their final logs. It gives up on the silent ones `COMPARE_S` after the first of those live brokers has connected.

        A heartbeat shows the final log only if its sender knew that the group has no master. After an earlier heartbeat, the sender may
        have copied more. While a live broker of `ids` has not sent such a heartbeat, the wait has no limit (inf).
        """
        heard = self._heard(ids)
        group = self.group
        final = sum(group.master is None and one.known_epoch >= group.master_epoch for one in heard.values())
        if heard and max(1, final) < len(group.in_sync) and all(one.rebooted for one in heard.values()):
            return min(one.linked_at for one in heard.values()) + COMPARE_S if final == len(heard) else math.inf
        return -math.inf

    def may_lead(self, id: int) -> bool:
        """Whether an operator may choose this broker. If the operator has removed the whole set, any broker will do."""
        return self.alive(id) and (id in self._candidates(self.group.in_sync) or self.unclean or not self.group.in_sync)

    def has_joined(self, id: int) -> bool:
        """Whether the master's view of this slave is of its present store. That is in question only if the slave has replaced its store.

        The master may still see the connection of the wiped store as open, and take its progress for that of the new store. So the slave's
        own heartbeat must show a record, unless the master's log is empty too.
        """
        if not self.group.members[id].replaced:
            return True
        slave = self._heard([id]).get(id)
        master = self.liveness.last(self.group, self.group.master or 0)
        return slave is not None and (slave.max_offset > 0 or (master is not None and not master.max_offset))

    def is_old_copy(self, id: int, end: int, rebooted: bool) -> bool:
        """Whether a store that registers at a new address may be an old copy, which must not replace this member of the set.

        `end` is the end of that store's log. A live master may still get the real member's acknowledgements, so then the answer is always
        yes. Without a master, only a power cut explains a log that is shorter than the member has reported.
        """
        last = self.liveness.last(self.group, id)
        return self.has_master or (last is not None and end < last.confirm_offset and not rebooted)

    def _is_complete(self, id: int, heard: Heard) -> bool:
        """Whether this broker surely has every committed record, whatever offset its last heartbeat names."""
        return id in self.group.in_sync and heard.all_ack and not heard.rebooted

    def best(self, ids: Iterable[int]) -> int | None:
        """Return the best master among `ids`, or None if none is alive.

        The newest epoch wins, then the latest end of the log (ref:ha#H22), then the earliest start of the log, then the lowest priority
        number. If all candidates have every committed record, the start comes first. If one names no start, as Apache's broker, all starts
        count as equal.
        """
        heard = self._candidates(ids)
        known = all(one.min_offset is not None for one in heard.values())
        start = {id: ((one.min_offset or 0) if one.max_offset else math.inf) if known else 0 for id, one in heard.items()}
        if all(self._is_complete(id, one) for id, one in heard.items()):
            heard = {id: one for id, one in heard.items() if start[id] == min(start.values())}
        return min(heard, key=lambda id: (-heard[id].epoch, -heard[id].max_offset, start[id], heard[id].priority, id), default=None)

    def missing(self, awaits: int | None) -> int:
        """Return for how many stores the first election must still wait.

        The group may have run before this controller knew it. Then any store that has not reported may be the last master's. `awaits` is
        the number of stores according to the broker that asks. A higher number in a heartbeat replaces it, but with 0 the election waits
        for none.
        """
        heard = self._heard(self.group.members).values()
        stores = 0 if awaits == 0 else max([awaits or 0, *(one.awaits for one in heard)])
        return max(0, stores - sum(one.was_member for one in heard))

    def founder(self, asker: int) -> int | None:
        """Choose the group's first master: the broker that asks, unless another reports a better log. None if nobody is elected yet.

        A trmq broker with a better log wins only if the asker has reported records too. A log that beats an empty one may still lack the
        last master's records.

        A better log of Apache's broker counts only if a trmq broker knows that the group is older than the controller. Apache's broker then
        wins when it asks itself.
        """
        heard = self._heard(self.group.members)
        is_old = any(one.awaits for one in heard.values())
        logs = {id: (one.epoch, one.max_offset) for id, one in heard.items() if one.keeps_set or id == asker or is_old}
        best = max(logs, key=logs.__getitem__, default=None)
        if best is None or logs[best] <= logs.get(asker, (0, 0)):
            return asker
        return best if logs.get(asker, (0, 0))[1] and heard[best].keeps_set else None

    def successor(self) -> int | None:
        """Choose the next master. None if the election must wait, or if no broker qualifies."""
        if self.awaited or self.now < self.compares_until(self.group.in_sync):
            return None
        return self.best(self.group.in_sync) or (self.best(self.group.members) if self.unclean else None)

    def relief(self) -> int | None:
        """Choose a member of the set that should replace the live master, or None. It must have disk space, and not have rebooted.

        There are two reasons. If the master's disk is too full for sends, a member with the newest log replaces it. If the master has won
        without the older records, a member that has them replaces it, unless an operator chose that master.
        """
        heard = self._heard(self.group.in_sync)
        if (master := heard.get(self.group.master or 0)) is None:
            return None
        willing = {id: one for id, one in heard.items() if one.has_room and not one.rebooted}
        if master.has_room is False:
            top = max((one.epoch, one.max_offset) for one in heard.values())
            return self.best(id for id, one in willing.items() if (one.epoch, one.max_offset) == top)
        began = 0 if self.group.designated else master.min_offset or 0
        return self.best(
            id for id, one in willing.items() if self._is_complete(id, one) and (one.min_offset or 0) < began <= one.max_offset
        )

    def led_by(self, master: int | None) -> BrokerGroup:
        """Return the group in its next epoch, with this master or with none.

        The set stays, with its dead members: each has every committed record, and the winner may fail before it serves. The winner removes
        them when it serves. An Apache broker, and a winner from outside the set, begin alone in the set.

        The epoch is also above every epoch that a broker has reported. Their logs may be older than this controller's state.
        """
        group = self.group
        reported = [last.epoch for id in group.members if (last := self.liveness.last(group, id)) and last.epoch < EPOCH_MAX]
        epoch = max([group.master_epoch, *reported]) + 1
        if master is None:
            return replace(group, master=None, master_epoch=epoch)
        in_sync = group.in_sync if self.keeps_set(master) else (master,)
        return replace(group, master=master, master_epoch=epoch, in_sync=in_sync, set_epoch=group.set_epoch + 1, designated=False)

    def repaired(self) -> BrokerGroup | None:
        """Return the group after the election that it needs now, or None if it needs none or must wait.

        A dead master without a successor gives a group without a master. The first election is not made here: it waits for a broker's
        request.
        """
        if self.has_master:
            return None if (relief := self.relief()) is None else self.led_by(relief)
        if not self.group.master_epoch or self.awaited:
            return None
        successor = self.successor()
        return None if successor is None and self.group.master is None else self.led_by(successor)

    def next_check(self) -> float:
        """The time at which `repaired` may change without any heartbeat."""
        if self.has_master and self.group.master is not None:
            return self.liveness.deadline(self.group, self.group.master)
        ends = [self.compares_until(self.group.in_sync), *(self.liveness.missed_until(self.group, id, self.now) for id in self.awaited)]
        ends += [one.expires for one in self._heard(self.group.in_sync).values() if one.rebooted]
        return min((end for end in ends if end > self.now), default=math.inf)
