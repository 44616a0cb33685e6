"""Which brokers are alive, as one controller knows it from their heartbeats. Brokers send them to all controllers. This is not replicated.

A broker may be neither alive nor dead. A new leader cannot know what the old one heard, so it gives every silent broker one more heartbeat
timeout (ref:ha#H24). A heartbeat replaces the previous one, also if the broker's log has become shorter (ref:ha#H23).
"""

from __future__ import annotations

import attrs

from trmq.wire.headers.route import BrokerHeartbeat

from .state import BrokerGroup, Member

TIMEOUT_SECONDS = 10.0
"""Apache's default, for a broker that has named no timeout."""
LAST_PRIORITY = (1 << 31) - 1
"""The election priority of a broker that names none. A lower number wins."""
NEVER = float("-inf")


@attrs.define
class Heard:
    """The last heartbeat of a broker. `BrokerHeartbeat` explains the fields that come from it. Times are in seconds."""

    member: Member
    link: object
    """Identifies the connection on which the heartbeat came. None after it has closed."""
    timeout: float
    expires: float
    epoch: int
    max_offset: int
    priority: int
    closed: bool = False
    keeps_set: bool = False
    has_room: bool | None = None
    min_offset: int | None = None
    rebooted: bool = False
    confirm_offset: int = 0
    known_epoch: int = 0
    all_ack: bool = False
    linked_at: float = NEVER
    """The time of the first heartbeat on `link`. The broker may have restarted just before."""
    awaits: int = 0
    was_member: bool = False


class Liveness:
    """The last heartbeat of each broker. Only registered brokers get an entry, so the limits of `State` also limit this table."""

    def __init__(self) -> None:
        self._heard: dict[str, dict[int, Heard]] = {}
        self._since = NEVER
        self._expected: dict[str, float] = {}

    def begin(self, now: float) -> None:
        """Give each silent broker a new timeout from `now`. For a controller that has become leader, or has not listened for a while."""
        self._since = now

    def expect(self, name: str, now: float) -> None:
        """As `begin`, for one broker group. Its first master may be elected before its first heartbeat."""
        self._expected[name] = now

    def heartbeat(self, group: BrokerGroup, beat: BrokerHeartbeat, link: object, now: float) -> bool:
        """Record a heartbeat, and return whether it counts. It does not if it comes from another broker that claims the id (ref:ha#H21)."""
        member = group.members.get(beat.broker_id or 0)
        if member is None or (member.address, group.cluster) != (beat.broker_addr, beat.cluster_name):
            return False
        timeout = max(0, beat.heartbeat_timeout_mills or 0) / 1000 or TIMEOUT_SECONDS
        priority = LAST_PRIORITY if beat.election_priority is None else beat.election_priority
        heard = Heard(
            member, link, timeout, expires=now + timeout, epoch=beat.epoch or 0, max_offset=beat.max_offset or 0, priority=priority
        )
        heard.keeps_set = bool(beat.trmq_keeps_set)
        heard.has_room = beat.trmq_has_room
        heard.min_offset = beat.trmq_min_offset
        heard.rebooted = bool(beat.trmq_rebooted)
        heard.all_ack = bool(beat.trmq_all_ack)
        heard.known_epoch = beat.trmq_known_epoch or 0
        heard.confirm_offset = beat.confirm_offset or 0
        heard.awaits = beat.trmq_awaits or 0
        heard.was_member = bool(beat.trmq_was_member) or heard.max_offset > 0
        before = self.last(group, beat.broker_id or 0)
        heard.linked_at = before.linked_at if before is not None and before.link is link else now
        self._heard.setdefault(group.name, {})[beat.broker_id or 0] = heard
        return True

    def closed(self, name: str, link: object) -> None:
        """Note that a connection has closed. The brokers of this group whose last heartbeat came on it are not alive any more."""
        for heard in self._heard.get(name, {}).values():
            if heard.link is link:
                heard.link = None
                heard.closed = True

    def keep(self, name: str, group: BrokerGroup | None) -> None:
        """The group has changed: forget the brokers that have left it, have moved, or have another store."""
        old = self._heard.pop(name, {})
        if group is None:
            self._expected.pop(name, None)
        else:
            members = group.members
            self._heard[name] = {id: heard for id, heard in old.items() if members.get(id) == heard.member}

    def last(self, group: BrokerGroup, id: int) -> Heard | None:
        return self._heard.get(group.name, {}).get(id)

    def alive(self, group: BrokerGroup, id: int, now: float) -> bool:
        """Whether the broker's last heartbeat has not expired, and its connection is open. This is not the opposite of `dead`."""
        heard = self.last(group, id)
        return heard is not None and not heard.closed and now < heard.expires

    def dead(self, group: BrokerGroup, id: int, now: float) -> bool:
        return now >= self.deadline(group, id)

    def missed_until(self, group: BrokerGroup, id: int, now: float) -> float:
        """Return the time until which an election waits for this silent member of the set. Usually that is its `deadline`.

        A closed connection may only have been reset, while the broker still runs. That matters if all live members have connected after its
        last heartbeat: they may have restarted, and lost records. The election then waits until that heartbeat expires.
        """
        heard = self.last(group, id)
        if heard is not None and heard.closed:
            links = [other.linked_at for one in group.in_sync if self.alive(group, one, now) and (other := self.last(group, one))]
            if links and min(links) > heard.expires - heard.timeout:
                return max(heard.expires, self.deadline(group, id))
        return self.deadline(group, id)

    def deadline(self, group: BrokerGroup, id: int) -> float:
        """The time from which the broker is dead, unless a heartbeat comes."""
        heard = self.last(group, id)
        since = max(self._since, self._expected.get(group.name, NEVER))
        if heard is None:
            return since + max((other.timeout for other in self._heard.get(group.name, {}).values()), default=TIMEOUT_SECONDS)
        # A closed connection means that the broker is dead at once. A new leader trusts a recent close too, and gives no further timeout:
        # the old leader may have died together with the broker.
        if heard.closed and heard.expires > since:
            return NEVER
        return max(heard.expires, since + heard.timeout)
