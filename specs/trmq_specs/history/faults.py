"""When each fault of a history began and ended. A clause that excuses something "during a fault, and for N seconds after it" asks here."""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import dataclass
from math import inf

from . import History
from .elections import GroupFormed
from .nodes import BrokerStarted, FaultBegan, FaultEnded, FaultsHealed, LogCorrupted, NodePaused, NodeRestarted, NodeResumed, NodeStopped
from .routes import NameServerStarted

PAUSED = "paused"
CORRUPTED = "corrupted"
REBOOTS = frozenset({"os", "power", "disk"})
"""The values of `NodeStopped.how` after which the machine boots again, so that a broker loses its steady clock."""
CRASHES = REBOOTS | {"kill", "machine"}
DOWN = CRASHES | {"close"}
"""All kinds of stop."""
CORRECTED_S = 35.0
"""A master compares its group's clock with the wall clocks every 30 s."""
STAND_STILL_S = 60.0
"""After a step back of at most this size, store times stand still until the clock has caught up."""
DOUBT_S = 125.0
"""After a reboot, wall clocks decide once how long the outage was. A single broker takes 120 s for that, and a whole group less."""


@dataclass
class Span:
    """One fault of one node, from `began` to `ended`. `ended` is infinite while the fault lasts.

    `why` is that of `FaultBegan`, the `how` of a stop, `PAUSED` or `CORRUPTED`.
    """

    node: str
    why: str
    began: float
    ended: float = inf
    announced: bool = False
    """The span came from `FaultBegan`, so `FaultEnded` or `FaultsHealed` ends it."""

    @property
    def hinders(self) -> bool:
        """Whether the fault makes a running node late: a pause, or a fault of a link, a disk or a clock."""
        return self.announced or self.why == PAUSED


class Faults:
    """Collects the faults of a history as spans, and answers questions about them.

    A clause either calls `step` with each event, and so knows the faults so far, or gets all faults at once from `of`.

    A stop lasts until the next start, a pause at most until a stop, and corruption until the disk is replaced. A destroyed machine is a
    fault until it is replaced, or its broker group serves without it.
    """

    EVENTS = frozenset(
        {FaultBegan, FaultEnded, FaultsHealed, NodePaused, NodeResumed, NodeStopped, LogCorrupted}
        | {BrokerStarted, NodeRestarted, NameServerStarted, GroupFormed}
    )

    def __init__(self) -> None:
        self.spans: list[Span] = []
        """In the order of their beginnings."""
        self.serving: dict[str, BrokerStarted] = {}
        """The start of each broker that has not stopped since, by node."""
        self.destroyed: set[str] = set()
        """The nodes whose machine is destroyed and not replaced. A node stays here even if its span has ended."""
        self._groups: dict[str, set[str]] = {}
        """Broker group → its nodes. `GroupFormed` has no name for its group, so there the key is made of the nodes' names."""

    @classmethod
    def of(cls, history: History) -> Faults:
        """All faults of the history. The result is shared: do not change it."""
        return history.derived(cls._read)

    @classmethod
    def _read(cls, history: History) -> Faults:
        faults = cls()
        for event in history.events:
            if type(event) in cls.EVENTS:
                faults.step(event)
        return faults

    def step(self, event: object) -> None:
        """Begins or ends the spans that this event concerns. Other events are ignored."""
        if type(event) not in self.EVENTS:  # much cheaper than a `match` that fails
            return
        match event:
            case FaultBegan():
                self.spans.append(Span(event.node, event.why, event.at, announced=True))
            case FaultEnded():
                for span in self.lasting(event.node, {event.why})[:1]:  # faults of one kind may overlap, and each has its own end
                    span.ended = event.at
            case FaultsHealed():
                for span in self.spans:
                    if span.announced:
                        span.ended = min(span.ended, event.at)
            case NodePaused():
                self.spans.append(Span(event.node, PAUSED, event.at))
            case NodeResumed():
                self.end(event.node, {PAUSED}, event.at)
            case LogCorrupted():
                self.spans.append(Span(event.node, CORRUPTED, event.at))
            case NodeStopped():
                self.end(event.node, {PAUSED, CORRUPTED} if event.how == "disk" else {PAUSED}, event.at)
                self.spans.append(Span(event.node, event.how, event.at))
                self.serving.pop(event.node, None)
                if event.how == "machine":
                    self.destroyed.add(event.node)
            case BrokerStarted():
                self._started(event.node, event.at)
                self.serving[event.node] = event
                self._groups.setdefault(event.group, set()).add(event.node)
            case NodeRestarted():
                self._started(event.node, event.at)
            case NameServerStarted():
                self._started(event.server, event.at)
            case GroupFormed():
                self._groups[" ".join(event.brokers)] = set(event.brokers)
        # A destroyed machine may never return. Its fault ends when its group serves without it, or else it would excuse the rest of the
        # history.
        if isinstance(event, NodeStopped | BrokerStarted):
            for node in filter(self._group_serves, self.destroyed):
                self.end(node, DOWN, event.at)

    def _started(self, node: str, at: float) -> None:
        self.end(node, DOWN, at)
        self.destroyed.discard(node)

    def _group_serves(self, node: str) -> bool:
        """Whether this node's group has a master, and as many running brokers as that master needs for SEND_OK."""
        running = [self.serving[broker] for broker in self.group_of(node) if broker in self.serving]
        return any(one.broker_id == 0 and len(running) >= max(one.need, one.min_in_sync) for one in running)

    def is_away(self, node: str) -> bool:
        """Whether the node is down or paused now."""
        return node in self.destroyed or bool(self.lasting(node, DOWN | {PAUSED}))

    def end(self, node: str, whys: Container[str], at: float) -> None:
        """Ends the node's lasting faults of these kinds."""
        for span in self.lasting(node, whys):
            span.ended = at

    def lasting(self, node: str, whys: Container[str]) -> list[Span]:
        """The node's faults of these kinds that have not ended, oldest first."""
        return [span for span in self.spans if span.node == node and span.why in whys and span.ended == inf]

    def group_of(self, node: str) -> set[str]:
        """The brokers of this node's group. For a node that is no known broker, only that node."""
        return next((nodes for nodes in self._groups.values() if node in nodes), {node})

    def around(self, group: Container[str]) -> Iterator[Span]:
        """The faults that can concern these brokers: all but those of other broker groups."""
        others = self._brokers_outside(group)
        return (span for span in self.spans if span.node not in others)

    def _brokers_outside(self, group: Container[str]) -> set[str]:
        return {broker for brokers in self._groups.values() for broker in brokers if broker not in group}

    def other_brokers(self, group: str) -> set[str]:
        """The brokers that are known to be in other groups."""
        return self._brokers_outside(self._groups[group]) if group in self._groups else set()

    def calm_since(self, bystanders: Container[str] = ()) -> float:
        """When the last fault ended that `hinders` a node other than the `bystanders`. Infinite while one lasts; 0 if there was none."""
        return max((span.ended for span in self.spans if span.hinders and span.node not in bystanders), default=0.0)

    def calm_around(self, group: str) -> float:
        """Like `calm_since`, but ignores the brokers of other groups. It is for work that needs only this broker group."""
        return self.calm_since(self.other_brokers(group))

    def unhindered_since(self) -> float:
        """Like `calm_since`, but ignores wrong wall clocks. It is for work that needs no wall clock."""
        return max((span.ended for span in self.spans if span.hinders and span.why != "jump"), default=0.0)

    def during(self, nodes: Container[str], since: float, until: float, *, after_s: float = 0.0) -> Iterator[Span]:
        """The faults of these nodes that touch the period, oldest first. Each counts for `after_s` beyond its end."""
        return (span for span in self.spans if span.node in nodes and span.began <= until and since <= span.ended + after_s)

    def had(self, node: str, whys: Container[str], since: float, until: float, *, after_s: float = 0.0) -> bool:
        """Whether a fault of one of these kinds at this node touches the period. See `during`."""
        return any(span.why in whys for span in self.during({node}, since, until, after_s=after_s))

    def longest_calm_s(self, nodes: Container[str], since: float, until: float) -> float:
        """The longest part of the period in which all these nodes ran without a fault."""
        longest_s = 0.0
        calm = since
        for span in self.during(nodes, since, until):
            longest_s = max(longest_s, span.began - calm)
            calm = max(calm, span.ended)
        return max(longest_s, until - calm)

    def may_have_lost_the_time(self, since: float, until: float, node: str | None = None) -> bool:
        """Whether a broker lost its steady clock while a message waited, and its group had the wrong time at the send or after that loss.

        `node` is a broker of the group in question. None: the history does not say which group has the message.
        """
        for group in self._groups.values() if node is None else [self.group_of(node)]:
            reboots = [span.began for span in self.during(group, since, until) if span.why in REBOOTS and span.began >= since]
            if reboots and self._most_are_wrong(group, since - CORRECTED_S, since):
                return True
            if any(self._most_are_wrong(group, reboot, min(until, self._end_of_doubt(group, reboot))) for reboot in reboots):
                return True
        return False

    def may_have_seen_a_pause(self, since: float, until: float, node: str | None = None) -> bool:
        """Whether the wall clock of a single broker was set while a message waited. To that broker, a step ahead looks like a pause."""
        groups = self._groups.values() if node is None else [self.group_of(node)]
        single = {broker for group in groups if len(group) == 1 for broker in group}
        steps = (at for span in self.spans if span.why == "jump" and span.node in single for at in (span.began, span.ended))
        return any(since - CORRECTED_S <= at <= until for at in steps)

    def may_be_early(self, since: float, until: float, node: str | None = None) -> bool:
        """Whether a timer that waited in this period may be delivered early. These are the exemptions of P-TMR-1."""
        return self.may_have_lost_the_time(since, until, node) or self.may_have_seen_a_pause(since, until, node)

    def _end_of_doubt(self, group: set[str], reboot: float) -> float:
        """When the group has first run for `DOUBT_S` without a fault since this reboot."""
        calm = reboot
        for span in self.around(group):
            if span.began <= calm + DOUBT_S:
                calm = max(calm, span.ended)
        return calm + DOUBT_S

    def store_time_lead_s(self, node: str | None, at: float) -> float:
        """By how much a store time of this broker's group may be ahead, because the group's clock was set back shortly before.

        None stands for any broker group."""
        groups = self._groups.values() if node is None else [self.group_of(node)]
        was_set = any(self._most_are_wrong(group, at - STAND_STILL_S - CORRECTED_S, at) for group in groups)
        return STAND_STILL_S if was_set else 0.0

    def _most_are_wrong(self, group: set[str], since: float, until: float) -> bool:
        """Whether more than half of these brokers had a wrong wall clock at some time in the period."""
        wrong_clocks = sum(self.had(broker, {"jump"}, since, until) for broker in group)
        return 2 * wrong_clocks > len(group)
