"""Describes the sites of a group in Raft mode: its standbys, a switch, and the brokers that a forced switch has fenced.

The group keeps its promises without its standbys. So their troubles are warnings, which do not hold up an upgrade.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from trmq.config.fields import peer_entries
from trmq.wire.bodies.sites import SiteState

from .elections import voter_problems
from .reports import BrokerReport

BEHIND_MAX_S = 30.0
"""A standby counts as far behind if it lacks a committed record that is older than this."""


def member_id(report: BrokerReport) -> str:
    """The broker's dLegerSelfId. For a broker that does not answer it is derived from the broker id, and is empty for a master."""
    return report.config.get("dLegerSelfId") or (f"n{report.info.broker_id - 1}" if report.info.broker_id else "")


class GroupSites:
    """Sorts the brokers of one group into voters, standbys and fenced brokers, and finds the problems of the sites.

    `reports` are those of one group, and `routed_generation` is the highest generation that a name server knows for it. `waiting` has the
    ids of the members that wait at their start.
    """

    def __init__(self, reports: Sequence[BrokerReport], routed_generation: int = 0, waiting: Collection[str] = ()) -> None:
        self._waiting = waiting
        self._reports = reports
        self._name = reports[0].info.broker_name
        self._generation = max([routed_generation, *(report.site.generation for report in reports if report.site)])
        self._states = {report.site.member: report.site for report in reports if report.site and not self._is_fenced(report)}
        """dLegerSelfId -> the state of each broker that has told one and is not fenced."""
        self._best = max(self._states.values(), key=_knowledge, default=SiteState())
        """The state of the broker that knows most about the group: see `_knowledge`."""
        self._empty = sorted({member for state in self._states.values() for member in state.empty_majority})
        """The voters that have returned with empty stores, if they are a majority."""
        self._fenced = [report for report in reports if self._is_fenced(report)]
        # Several brokers of the old site hold the same messages.
        self._lost_count = max((report.site.lost_messages for report in reports if report.site), default=0)
        self.main = [report for report in reports if not self.marks(report)]
        """The brokers that are neither standbys nor fenced."""
        self.standbys = [report for report in reports if "standby" in self.marks(report) and not report.error]
        """The standbys that answer."""

    def _is_fenced(self, report: BrokerReport) -> bool:
        """Whether the broker is of an earlier generation than its group. A blank broker, which has not joined yet, has no generation."""
        return report.site is not None and not report.site.blank and report.site.generation < self._generation

    def marks(self, report: BrokerReport) -> dict[str, bool]:
        """The keys to add to this member's description: `fenced`, `standby`, or none.

        What the brokers say counts before what the name server says, because Apache's name server marks no standby.
        """
        if self._is_fenced(report):
            return {"fenced": True}
        member = member_id(report)
        says_so = report.info.standby if report.site is None else member in report.site.standbys
        return {"standby": True} if member not in self._best.voters and (says_so or member in self._best.standbys) else {}

    def describe(self, troubles: Sequence[str]) -> dict[str, Any] | None:
        """The value of the group's key `sites`, or None if there is nothing to tell.

        `troubles` are the problems that the standbys have as brokers.
        """
        best = self._best
        standbys = self._describe_standbys()
        warnings = [*filter(None, map(_standby_warning, standbys)), *troubles, *self._different_settings(), *self._lost_messages()]
        if not (standbys or warnings or best.standbys or best.goal or self._generation or self._empty):
            return None
        return {
            "voters": best.voters,
            "generation": self._generation,
            "goal": best.goal,
            "obstacle": best.obstacle,
            "empty_majority": self._empty,
            "lost_messages": self._lost_count,
            "fenced": sorted(map(member_id, self._fenced)),
            "standbys": standbys,
            "warnings": warnings,
        }

    # --- warnings

    def _describe_standbys(self) -> list[dict[str, Any]]:
        """Describe each standby that is configured, connected to the master, or answering.

        A retired voter that the settings do not name as a standby may be gone for good. It is listed only while it runs.
        """
        answering = {member_id(report): report for report in self._reports if not report.error}
        members = {*self._best.expected_standbys, *self._best.connected_standbys, *map(member_id, self.standbys)}
        return [self._describe_standby(member, answering.get(member)) for member in sorted(members)]

    def _describe_standby(self, member: str, report: BrokerReport | None) -> dict[str, Any]:
        """Describe one standby. `report` is None if it does not answer.

        The proxy hides the standbys, so only the master can tell that one is missing.
        """
        behind_s = self._best.behind_s.get(member)
        if report is None and member not in self._best.connected_standbys:
            state = "missing" if self._best.master == self._best.member else "unknown"
        elif report is not None and self._is_fenced(report):
            state = "fenced"
        elif report is not None and report.runtime.get("haState") != "following":
            state = "not following"
        else:
            state = "far behind" if (behind_s or 0) > BEHIND_MAX_S else "following"
        return {"member": member, "address": report.info.address if report else None, "state": state, "behind_s": behind_s}

    def _different_settings(self) -> list[str]:
        """A warning if the brokers name different standbys in standbyPeers."""
        holders: dict[str, list[str]] = {}
        for report in self._reports:
            if report.config.get("enableDLegerCommitLog") == "true":
                listed = ",".join(sorted(member for member, _ in peer_entries(report.config.get("standbyPeers", ""))))
                holders.setdefault(listed or "none", []).append(report.info.address)
        if len(holders) < 2:
            return []
        values = "; ".join(f"{listed} at {', '.join(addresses)}" for listed, addresses in holders.items())
        return [f"standbyPeers differs between the brokers ({values}): give it the same value in the files of both sites"]

    def _lost_messages(self) -> list[str]:
        """A warning if a forced switch has left messages that nobody has sent again."""
        if not self._lost_count:
            return []
        holders = ", ".join(sorted(report.site.member for report in self._reports if report.site and report.site.lost_messages))
        count = "1 message" if self._lost_count == 1 else f"{self._lost_count:,} messages"
        return [f"a forced switch has left {count} only at {holders}: send them again with `trmq ha resend -b {self._name}`"]

    # --- problems

    def problems(self) -> list[str]:
        """The problems of the sites, one sentence each: an unfinished switch, missing voters, fenced brokers, or a lost majority."""
        # During a switch the brokers' lists of voters differ, which `voter_problems` would report.
        if goal := self._best.goal:
            cause = self._best.obstacle or ("the master is still working on it" if self._best.master else "it waits for a master")
            found = [f"the switch to {', '.join(goal)} is not finished: {cause}"]
        else:
            blank = [member for member, state in self._states.items() if state.blank]
            found = voter_problems([report.config for report in self.main], blank, self._waiting)
        found += [
            f"{member_id(report)} at {report.info.address} is fenced (it gets no clients), because it has missed a forced switch "
            f"(generation {self._generation}): let it connect to the new voters, and it rejoins the group"
            for report in self._fenced
        ]
        return found + self._lost_generation() + (self._empty_majority() if self._empty else self._lost_majority())

    def _lost_generation(self) -> list[str]:
        """A problem if no broker has the group's generation, so that the name servers hide them all.

        A restored group begins with generation 0. Its brokers may be blank, or may not vote at all.
        """
        if not self._generation or any(map(self._may_be_current, self._reports)):
            return []
        return [
            "the name servers hide this broker group, because none of its running brokers knows its last forced switch (generation "
            f"{self._generation}): start the voters of the last forced switch; if their data is lost permanently, as after a restore, run "
            f"`trmq ha retire {self._name} --force` while the present brokers run"
        ]

    def _may_be_current(self, report: BrokerReport) -> bool:
        """Whether the broker may have the group's generation.

        Without a `SiteState` it may, unless the name server lists it as a standby.
        """
        return not report.info.standby if report.site is None else report.site.generation == self._generation

    def _lost_majority(self) -> list[str]:
        """A problem if the group has no master and too few voters run to elect one.

        The advised forced switch lists all brokers that run, because the best log among them wins.
        """
        voters = set(self._best.voters)
        states = self._states.values()
        missing = voters - {member_id(report) for report in self._reports if report.denied or not report.error}
        voting = voters - missing - {state.member for state in states if state.blank}
        if not missing or 2 * len(voting) > len(voters) or any(state.master for state in states) or all(state.blank for state in states):
            return []
        # A forced switch would leave out a voter that waits for a repair, and may have acknowledged messages that no other voter has.
        if waiting := ", ".join(sorted(missing.intersection(self._waiting))):
            stopped = ", ".join(sorted(missing.difference(self._waiting)))
            start = f"start {stopped}, or " if stopped else ""
            return [f"the voters have no majority: {start}end the wait of {waiting}, which may have the only copy of acknowledged messages"]
        what = "only standbys run" if missing == voters else "the voters have no majority"
        return [
            f"{what}: start {', '.join(sorted(missing))} with the old data directories; if these are lost, run "
            f"{self._force(self._states)}, which may lose acknowledged messages"
        ]

    def _empty_majority(self) -> list[str]:
        """The problem of a group that waits for an operator's consent, because most voters have returned with empty stores.

        If a standby has the best log, a switch to the present voters would give that log up. Then the advice lists the brokers outside the
        empty majority.
        """
        voters = set(self._best.voters)
        members = voters if self._best.member in voters else self._states.keys() - set(self._empty)
        return [
            f"a majority of the voters ({', '.join(self._empty)}) has returned with empty data directories, so acknowledged messages may "
            f"be lost: restore the data directory of one of these voters, or confirm the possible loss with {self._force(members)}"
        ]

    def _force(self, members: Iterable[str]) -> str:
        """The command for a forced switch to these voters."""
        return f"`trmq ha switch {','.join(sorted(members))} -b {self._name} --force`"


def _knowledge(state: SiteState) -> tuple[int, ...]:
    """A sort key for how much a broker knows about its group. It is highest for the master, and without a master for the best log."""
    return not state.blank, state.last_epoch, state.master == state.member, state.log_end, state.member in state.voters


def _standby_warning(standby: dict[str, Any]) -> str:
    """The warning for a standby that is missing or far behind, or else "". A standby that does not follow tells the reason itself."""
    who = f"the standby {standby['member']}"
    if standby["state"] == "missing":
        return f"{who} is missing: start it, or check the network between the sites"
    if standby["state"] == "far behind":
        return f"{who} is {standby['behind_s']:,.0f} s behind: check its disk, and the network between the sites"
    return ""
