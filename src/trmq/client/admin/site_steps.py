"""`SwitchSteps`: surveys a group, plans a switch of its voters, and follows it to its end.

The brokers do the work, and keep its state. They close their connections when their roles change, so this module polls them.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress

import attrs
import trio

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_each, ask_together
from trmq.client.core.proxied import FROM_INSIDE
from trmq.client.core.routes import MASTER
from trmq.errors import ConfigError, RemoteRefused, RequestTimeout
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.sites import SiteState
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request

from .results import BrokerInfo
from .site_plan import GroupSurvey, SwitchPlan, plan_force, plan_switch

# The waits for a broker's state. A lost site sends no TCP resets, and the name servers still list it. So a broker that was silent in the
# last survey gets the shorter wait, once all new voters have answered.
ASK_S = 1.5
ASK_SILENT_S = 0.3

AGAIN_S = 0.1
"""The pause between two surveys."""
PATIENCE_S = 5.0
"""A refusal is final only after this time. Until then, the brokers may notice the loss of their master, or elect one."""
STALL_S = 60.0
"""The client stops waiting for a switch that has made no progress for this time."""

Brokers = Callable[[], Awaitable[Sequence[BrokerInfo]]]
Generations = Callable[[], Awaitable[Mapping[str, int]]]


class SwitchSteps:
    """The steps of a switch: `survey`, `plan` and `carry_out`. `brokers` lists the standbys too, and gives each broker's own address."""

    def __init__(self, instance: Instance, brokers: Brokers, generations: Generations) -> None:
        self._instance = instance
        self._brokers = brokers
        self._generations = generations

    async def survey(self, group: str | None) -> dict[str, GroupSurvey]:
        """Ask for the state of one broker group, or with None of all, also of those that are down.

        Raises `ConfigError` for an unknown group.
        """
        listed = await self._listed(with_down=True)
        if group is not None and group not in listed:
            raise ConfigError(f"no broker group {group} is registered at the name server; registered: {', '.join(listed) or 'none'}")
        surveys, failures = await ask_each(list(listed) if group is None else [group], lambda name: self._with_states(listed[name]))
        for error in failures.values():
            raise error
        return surveys

    async def survey_again(self, before: GroupSurvey, voters: list[str]) -> GroupSurvey:
        """Pause, and survey the group again.

        The addresses and the generation of `before` are kept, because a name server may fail or restart meanwhile.
        """
        await trio.sleep(AGAIN_S)
        listed = before
        with suppress(*NO_ANSWER):
            listed = (await self._listed()).get(before.name, before)
        addresses = tuple(sorted({*before.addresses, *listed.addresses}))
        generation = max(before.routed_generation, listed.routed_generation)
        given_up = [] if before.silent(voters) else [address for address in before.addresses if address not in before.states]
        return await self._with_states(GroupSurvey(before.name, addresses, listed.routed_masters, generation), given_up)

    async def plan(self, survey: GroupSurvey, voters: list[str], *, force: bool) -> SwitchPlan:
        """Plan the switch, and change nothing. Raises `ConfigError` if it is still impossible after `PATIENCE_S`."""
        if self._instance.proxied.has_proxy:
            raise ConfigError(f"standbys cannot be reached through the proxy: {FROM_INSIDE}")
        deadline = trio.current_time() + PATIENCE_S
        while True:
            for reason in survey.unable.values():
                raise ConfigError(reason)
            is_last_round = trio.current_time() >= deadline
            try:
                plan = plan_force(survey, voters) if force else plan_switch(survey, voters)
                # A group with a quorum may be electing a master just now. Then no force is needed, so wait for that first.
                if plan.forcing is None or not survey.may_elect or is_last_round:
                    return plan
            except ConfigError:
                if is_last_round:
                    raise
            survey = await self.survey_again(survey, voters)

    async def carry_out(self, plan: SwitchPlan, tell: Callable[[str], None] = lambda progress: None) -> None:
        """Begin the switch, and wait until the routes have a master of the new voters. `tell` gets each new line of progress.

        Raises `RemoteRefused`, `ConfigError` or `RequestTimeout`.
        """
        survey = await self._begin(plan)
        voters = plan.voters
        log_end = max(state.log_end for state in plan.survey.states.values())
        seen: set[tuple[str, int]] = set()
        told = ""
        deadline = math.inf
        while not survey.is_served_by(voters):
            if (master := survey.master) is not None and (other := master.goal or master.voters) != voters:
                raise ConfigError(
                    f"another switch has chosen {', '.join(other)} as the voters: agree on one list with whoever ran `trmq ha switch`, "
                    "and repeat the command"
                )
            if (progress := survey.progress(voters)) != told:
                tell(progress)
                told = progress
            # A long copy counts as progress. New messages do not, and neither does a step that fails again and again.
            copied = min([log_end, *(state.log_end for state in survey.among(voters))])
            if (progress, copied) not in seen:
                seen.add((progress, copied))
                deadline = trio.current_time() + STALL_S
            elif trio.current_time() >= deadline:
                raise RequestTimeout(
                    f"no progress for {STALL_S:g} s ({progress}); the brokers continue the switch: see `trmq ha status`, or repeat this"
                )
            survey = await self.survey_again(survey, voters)
        tell(f"done: {survey.progress(voters)}")

    async def _begin(self, plan: SwitchPlan) -> GroupSurvey:
        """Repeat the request until the brokers have the list. Returns a survey from after that."""
        survey = plan.survey
        refused_since = math.inf
        if not plan.asks_master and plan.forcing is None:
            return survey
        with trio.move_on_after(STALL_S):
            is_taken = False
            while not is_taken:
                try:
                    with suppress(*NO_ANSWER):
                        is_taken = await self._request(plan, survey)
                    refused_since = math.inf
                except RemoteRefused:
                    refused_since = min(refused_since, trio.current_time())
                    if trio.current_time() >= refused_since + PATIENCE_S:
                        raise
                survey = await self.survey_again(survey, plan.voters)
            return survey
        advice = "see `trmq ha status`"
        if plan.forcing is not None:
            advice = (
                f"if you force a switch to other voters now, let the broker at {plan.forcing.address} return only with an empty data "
                "directory"
            )
        raise RequestTimeout(f"no broker has confirmed the switch in {STALL_S:g} s, and it may still take place: {advice}")

    async def _request(self, plan: SwitchPlan, survey: GroupSurvey) -> bool:
        """Send the plan's request once, if its broker answered in `survey`. Returns whether the brokers have the list now."""
        fields = {"voters": ",".join(plan.voters)}
        if plan.forcing is None:
            if survey.master is None:
                return False
            await self._instance.ask(survey.address_of(survey.master), RequestCode.TRMQ_SWITCH_VOTERS, fields, timeout=PATIENCE_S)
        # With a higher generation, do not force again: only the answer was lost, or another operator was faster.
        elif survey.generation <= plan.survey.generation:
            if plan.forcing.address not in survey.states:
                return False
            fields["generation"] = str(plan.survey.generation)
            await self._instance.ask(plan.forcing.address, RequestCode.TRMQ_FORCE_VOTERS, fields, timeout=PATIENCE_S)
        return True

    async def _listed(self, *, with_down: bool = False) -> dict[str, GroupSurvey]:
        """What the name servers know of each broker group, as surveys without states.

        The questions run in parallel, because each waits a moment for a dead name server.
        """
        groups: dict[str, list[BrokerInfo]] = {}
        generations: dict[str, int] = {}

        async def read_brokers() -> None:
            for info in await self._brokers():
                groups.setdefault(info.broker_name, []).append(info)

        async def read_generations() -> None:
            generations.update(await self._generations())

        async def read_names() -> None:
            if with_down:
                for name in (await self._instance.name_servers.roster()).groups:
                    groups.setdefault(name, [])

        await ask_together([read_brokers, read_generations, read_names], lambda read: read())
        listed = {}
        for name, infos in sorted(groups.items()):
            masters = tuple(info.address for info in infos if info.broker_id == MASTER and not info.standby)
            listed[name] = GroupSurvey(name, tuple(info.address for info in infos), masters, generations.get(name, 0))
        return listed

    async def _with_states(self, listed: GroupSurvey, given_up: Collection[str] = ()) -> GroupSurvey:
        """The survey `listed`, with the state of each broker that answers. The addresses in `given_up` get only a short wait."""

        async def ask(address: str) -> SiteState:
            with trio.move_on_after(ASK_SILENT_S if address in given_up else ASK_S):
                return decode_body((await self._instance.ask(address, RequestCode.TRMQ_GET_SITE_STATE)).body, SiteState)
            raise RequestTimeout(f"no answer from {address}")

        states, failures = await ask_each(listed.addresses, ask)
        unable = {}
        for address, error in failures.items():
            if isinstance(error, NO_ANSWER):
                continue
            if not isinstance(error, RemoteRefused):
                raise error
            if is_unknown_request(error.code, error.remark):
                unable[address] = f"the broker at {address} is Apache's or of an earlier release of trmq: upgrade it first"
            elif error.code == ResponseCode.INVALID_PARAMETER:
                unable[address] = f"the broker at {address} has no voters: switch only groups that were started with --voters"
            elif error.code == ResponseCode.NO_PERMISSION:  # the other codes come from a broker between two roles
                raise error
        return attrs.evolve(listed, states=states, unable=unable)
