"""Decides from the answers of a group's brokers whether its voters may be switched, and what a forced switch may lose.

This module has no I/O. `site_steps` asks the brokers, and carries out the plan.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

import attrs

from trmq.common.generations import generation_of
from trmq.errors import ConfigError
from trmq.wire.bodies.machine_names import MachineNames
from trmq.wire.bodies.sites import SiteState, names_in

ENTRY = re.compile(r"(n(?:0|[1-9][0-9]{0,8}))(?:-.+:[0-9]+)?")


def words_of(voters: str | Iterable[str]) -> list[str]:
    """The entries of a list of brokers."""
    return re.findall(r"[^,;\s]+", voters) if isinstance(voters, str) else list(map(str, voters))


def voter_ids(voters: str | Iterable[str], names: MachineNames | None = None) -> list[str]:
    """The sorted ids of a list such as "n3,n4,n5", or of one in the form of dLegerPeers. Raises `ConfigError`.

    With `names`, an entry may also be the host of a broker.
    """
    words = words_of(voters)
    if names is not None:
        names.refuse_ambiguous(words)
    ids: list[str] = []
    for entry in words or [""]:
        if (match := ENTRY.fullmatch(entry)) is not None:
            member = match[1]
        elif entry and names is not None and names.peers:
            member = names.member(entry)
        else:
            raise ConfigError(f"{entry!r} is not the id of a broker: give the new voters as in n3,n4,n5")
        if member in ids:
            raise ConfigError(f"the list of new voters has {member} twice: name each new voter once")
        ids.append(member)
    return sorted(ids)


def _position(state: SiteState) -> tuple[int, int]:
    """The key by which logs are compared, as in a Raft election: the higher one is the better log."""
    return state.last_epoch, state.log_end


@attrs.frozen
class GroupSurvey:
    """What the name servers and the brokers tell about one group. `states` and `unable` are by address."""

    name: str
    addresses: tuple[str, ...] = ()
    routed_masters: tuple[str, ...] = ()
    """The addresses that the name servers list as the group's master."""
    routed_generation: int = 0
    states: dict[str, SiteState] = attrs.Factory(dict)
    unable: dict[str, str] = attrs.Factory(dict)
    """Why a broker that answers can take part in no switch."""

    @property
    def names(self) -> MachineNames:
        return names_in(self.states.values())

    @property
    def generation(self) -> int:
        """The highest generation that the name servers or a broker know."""
        return max([self.routed_generation, *(state.generation for state in self.states.values())])

    @property
    def current(self) -> list[SiteState]:
        """The states of the brokers in the highest generation. The others have missed a forced switch."""
        return [state for state in self.states.values() if state.generation == self.generation]

    @property
    def master(self) -> SiteState | None:
        """The state of the current broker that says that it is the master. Of several, it is the one with the best log."""
        return max((state for state in self.current if state.master == state.member), key=_position, default=None)

    @property
    def voters(self) -> list[str]:
        """The voters, as the master knows them, or else the best informed broker."""
        best = max(self.states.values(), key=lambda state: (not state.blank, state.generation, _position(state)), default=SiteState())
        return (self.master or best).voters

    @property
    def awaits_consent(self) -> bool:
        return any(state.empty_majority for state in self.current)

    @property
    def may_elect(self) -> bool:
        """Whether the group could still elect a master by itself: a quorum of its voters answers, and no consent is needed."""
        answering = {state.member for state in self.current if not state.blank}.intersection(self.voters)
        return 2 * len(answering) > len(self.voters) and not self.awaits_consent

    def address_of(self, state: SiteState) -> str:
        return next(address for address, found in self.states.items() if found is state)

    def among(self, members: list[str]) -> list[SiteState]:
        return [state for state in self.states.values() if state.member in members]

    def silent(self, members: list[str]) -> list[str]:
        """Those of these broker ids that have not answered."""
        return sorted(set(members) - {state.member for state in self.states.values()})

    def is_switched(self, voters: list[str]) -> bool:
        """Whether the master has exactly these voters, and no unfinished switch."""
        return self.master is not None and self.master.voters == voters and not self.master.goal

    def is_served_by(self, voters: list[str]) -> bool:
        """Whether the switch to these voters is finished, and the name servers lead clients to its master."""
        return self.master is not None and self.is_switched(voters) and self.address_of(self.master) in self.routed_masters

    def is_forced(self, voters: list[str]) -> bool:
        """Whether the newest generation has these voters, and has had no master yet."""
        is_unused = all(generation_of(state.last_epoch) < self.generation for state in self.current)
        has_list = any(state.voters == voters and not state.blank for state in self.current)
        return is_unused and has_list and not self.awaits_consent

    def progress(self, voters: list[str]) -> str:
        """One line for the operator: what the switch to these voters waits for, or who the voters and the master are."""
        if (master := self.master) is None:
            if silent := self.silent(voters):
                return f"waiting: no answer yet from {', '.join(silent)}, or from a master"
            return f"waiting: {next((state.problem for state in self.among(voters) if state.problem), 'no master answers')}"
        if master.obstacle:
            return f"waiting: {master.obstacle}"
        return f"the voters are {', '.join(master.voters)}, and the master is {master.member}"


@attrs.frozen
class Forcing:
    """The plan of a forced switch, and what it may lose.

    The broker at `address` begins the new generation. `best_member` is the new voter with the best log. Messages that were acknowledged
    after `safe_until_ms` may be lost. If that is 0, any message may be lost.
    """

    address: str
    best_member: str
    safe_until_ms: int
    shortest: SiteState | None = None
    """The new voter whose log begins last, unless all begin at 0. A full disk may have deleted its older messages early."""

    @property
    def log_start(self) -> int:
        return 0 if self.shortest is None else self.shortest.log_start

    def loses_more_than(self, other: Forcing) -> bool:
        return self.safe_until_ms < other.safe_until_ms or self.log_start > other.log_start


@attrs.frozen
class SwitchPlan:
    """How a group gets the new `voters`: by a request to its master (`asks_master`), or by force (`forcing`).

    With neither, the brokers have the list already.
    """

    survey: GroupSurvey
    voters: list[str]
    asks_master: bool = False
    forcing: Forcing | None = None


def plan_switch(survey: GroupSurvey, voters: list[str]) -> SwitchPlan:
    """Plan a switch that the present master carries out. Raises `ConfigError` if it is impossible, or would lose messages."""
    if survey.is_switched(voters):
        return SwitchPlan(survey, voters)
    if (master := survey.master) is None:
        raise ConfigError("no master answers: start the voters, or if most of them are lost, switch with --force")
    only_removes_slaves = master.member in voters and set(voters) <= set(master.voters)
    if not only_removes_slaves:
        _require_answers(survey, voters)
    for state in survey.among(voters):
        if state.member not in master.voters and state.log_start > master.log_start:
            raise ConfigError(
                f"the switch is refused: {state.member} lacks the master's oldest messages, which consumers would skip if it became the "
                "master; give it as much disk space and retention as the master has, and an empty data directory; or wait until these "
                "messages have expired"
            )
    return SwitchPlan(survey, voters, asks_master=True)


def plan_force(survey: GroupSurvey, voters: list[str]) -> SwitchPlan:
    """Plan a forced switch of a group that has no master.

    Raises `ConfigError` if a master still exists, a new voter is silent, another broker has a better log, or all new voters have new
    stores.
    """
    if survey.is_switched(voters):
        return SwitchPlan(survey, voters)
    if survey.master is not None:
        raise ConfigError(f"the master {survey.master.member} answers: switch without --force, which loses nothing")
    for state in survey.current:
        if state.master:
            raise ConfigError(
                f"{state.member} is still in contact with the master {state.master}: switch without --force, from a machine that can "
                "reach the master"
            )
    _require_answers(survey, voters)
    if survey.is_forced(voters):
        return SwitchPlan(survey, voters)
    listed = sorted(survey.among(voters), key=lambda state: (_position(state), state.complete_until_ms), reverse=True)
    best = listed[0]
    best_of_all = max(survey.states.values(), key=_position)
    if _position(best_of_all) > _position(best):
        raise ConfigError(
            f"{best_of_all.member} has a more up-to-date log than each new voter: add it to the list of new voters, "
            "or stop it to switch without its newer messages"
        )
    if (first := next((state for state in listed if not state.blank), None)) is None:
        raise ConfigError("each of the new voters has a new data directory: add a broker that has been in the group and still has its data")
    # A site that was cut off may have written on. Its log cannot tell since when a later generation has acknowledged other messages.
    is_outdated = generation_of(best.last_epoch) < survey.generation
    safe_until_ms = 0 if is_outdated else max(0, best.complete_until_ms - 1)
    # Not only the best log counts: any of several equal ones may win, and each voter may be the next master.
    shortest = max((state for state in listed if state.log_start), key=lambda state: state.log_start, default=None)
    return SwitchPlan(survey, voters, forcing=Forcing(survey.address_of(first), best.member, safe_until_ms, shortest))


def _require_answers(survey: GroupSurvey, voters: list[str]) -> None:
    if silent := survey.silent(voters):
        answering = ", ".join(sorted(state.member for state in survey.states.values())) or "none"
        raise ConfigError(f"no answer from {', '.join(silent)}: start each new voter, or list only brokers that answer ({answering})")
