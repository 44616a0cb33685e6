"""`GroupView`: decides from the reports of a broker group whether it can spare a machine, and how its voters change next.

This module has no I/O. An *obstacle* is a sentence that says why a step must wait. It is empty if the step may be taken.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from trmq.cluster_ops.survey.damage import damage_problems
from trmq.cluster_ops.survey.replication import FOLLOWING, describe_member
from trmq.cluster_ops.survey.reports import BrokerReport
from trmq.wire.bodies.sites import SiteState


class Mark(NamedTuple):
    """The end of a master's log at some moment. A broker of that epoch whose log reaches it has all that was acknowledged by then."""

    epoch: int
    end: int


class VoterStep(NamedTuple):
    """The next step towards other voters. Exactly one field is set, and the first three name a machine."""

    add: str = ""
    remove: str = ""
    new_master: str = ""
    obstacle: str = ""


class GroupView:
    """One broker group at one moment. `reports` has the answer of each machine's broker, and `ids` each machine's voter id, by host.

    `earlier` is the master's mark at an earlier moment. Under load, no slave ever has the present one.
    """

    def __init__(self, name: str, reports: Mapping[str, BrokerReport], ids: Mapping[str, str], earlier: Mark | None = None) -> None:
        self.name = name
        self.reports = reports
        self._ids = ids
        self._states = {host: report.site for host, report in reports.items() if report.site is not None}
        # A master that was cut off may not know yet that it was replaced.
        leaders = [host for host, state in self._states.items() if state.master == state.member]
        self.master = max(leaders, key=lambda host: self._states[host].last_epoch, default=None)
        """The machine of the master, or None."""
        self._state = SiteState() if self.master is None else self._states[self.master]
        self.mark = None if self.master is None else Mark(self._state.last_epoch, self._state.log_end)
        self.goal = earlier if earlier and self.mark and earlier.epoch == self.mark.epoch else self.mark
        """The mark that a slave must have reached."""

    @property
    def is_founded(self) -> bool:
        """Whether a broker shows that the group has had a master. A new one gets its first when all machines run it."""
        return any(not state.blank for state in self._states.values())

    def is_blank_at(self, hosts: Collection[str]) -> bool:
        """Whether each of these machines shows that it has not joined the group yet."""
        return all(host in self._states and self._states[host].blank for host in hosts)

    @property
    def voters(self) -> list[str]:
        """The machines of the voters, as the master knows them. A voter that the operator's folder lacks is named by its id."""
        hosts = {member: host for host, member in self._ids.items()}
        return [hosts.get(member, member) for member in self._state.voters]

    def id_of(self, host: str) -> str:
        return self._ids[host]

    def answers(self, host: str) -> bool:
        return host in self.reports and not self.reports[host].error

    def why_unfit(self, host: str) -> str:
        """The obstacle to counting on this machine's broker: it must run without a problem, follow the master, and have its log."""
        who = f"the broker of {self.name} on {host}"
        if (report := self.reports.get(host)) is None:
            return f"the voter {host} of {self.name} is not among the machines in the cluster directory"
        if report.error:
            return f"{who} does not answer ({report.error})"
        if self.goal is None:
            return self._why_no_master()
        if report.site is not None and not report.site.master:
            return f"{who} has not heard from the master on {self.master}"
        member = describe_member(report, None, 0)
        if problem := member["problem"] or "; ".join(damage_problems([member])[:1]):
            return f"{who} has a problem ({problem})"
        if (state := report.site) is None or state.member != self._ids[host]:
            return f"{who} is not the voter {self._ids[host]} that the cluster directory describes"
        if host == self.master:
            return "" if report.ha is not None and report.ha.master else f"{who} is becoming the master"
        if state.blank or state.master != self._state.member or report.runtime.get("haState") != FOLLOWING:
            return f"{who} does not follow the master yet"
        if state.last_epoch != self.goal.epoch or state.log_end < self.goal.end:
            return f"{who} is copying the log, and has reached byte {state.log_end:,}"
        return ""

    def _why_no_master(self) -> str:
        silent = [host for host in self.reports if not self.answers(host)]
        causes = [f"{', '.join(silent)} does not answer"] if silent else []
        causes += sorted({state.problem for state in self._states.values() if state.problem})[:1]
        return f"{self.name} has no master" + (f" ({'; '.join(causes)})" if causes else "")

    def why_needed(self, host: str) -> str:
        """The obstacle to stopping this machine: a majority of the voters must be there without it."""
        if self.master is None:
            return self._why_no_master()
        if self._state.goal:
            return f"the switch of {self.name} to other voters is not finished"
        lacks = [self.why_unfit(other) for other in self.voters if other != host]
        if 2 * lacks.count("") > len(self.voters):
            return ""
        return next(filter(None, lacks), f"{self.name} has only the voters {', '.join(self.voters)}")

    def step_towards(self, wanted: Collection[str]) -> VoterStep | None:
        """The next step to make these machines the voters, or None if they are.

        A dead voter leaves first, because a new one must hear from all others. New voters come before running ones leave, so that the
        group can lose a machine at each moment. The master leaves last.
        """
        if self.master is None or self._state.goal:
            return VoterStep(obstacle=self.why_needed(""))
        leaving = [host for host in self.voters if host not in wanted]
        for host in leaving:
            if not self.answers(host):
                return VoterStep(remove=host)
        for host in wanted:
            if host not in self.voters:
                return VoterStep(obstacle=lack) if (lack := self.why_unfit(host)) else VoterStep(add=host)
        if not leaving:
            return None
        # A voter that leaves may have the only other copy of the newest messages.
        if unfit := next(filter(None, map(self.why_unfit, wanted)), ""):
            return VoterStep(obstacle=unfit)
        for host in leaving:
            if host != self.master:
                return VoterStep(remove=host)
        return VoterStep(new_master=next(iter(wanted)))
