"""`trmq ha switch`: moves the vote of broker groups to another site."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated

import trio
from cyclopts import Parameter

from trmq.cli.base.common import confirmed
from trmq.cli.base.exit_codes import explain, fail
from trmq.cli.base.options import NameServer
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.client.admin.site_plan import GroupSurvey, SwitchPlan, voter_ids, words_of
from trmq.client.core.parallel import ask_each
from trmq.client.internals import Internals
from trmq.common.plain_text import escape_controls
from trmq.errors import ConfigError, TrmqError


def switch_ha(
    voters: str,
    /,
    *,
    broker: Annotated[str | None, Parameter(name=["--broker", "-b"])] = None,
    all_groups: Annotated[bool, Parameter(name="--all")] = False,
    dry_run: bool = False,
    force: bool = False,
    yes: bool = False,
    namesrv: NameServer = None,
) -> int:
    """Make other brokers the voters, such as those of the standby site. The former voters become standbys.

    Without --force, nothing is lost. After an interruption, repeat the command, or give the former voters to switch back.

    Example: trmq ha switch west1,west2,west3 --all --dry-run
    Example: trmq ha switch n3,n4,n5 -b a --force

    Parameters
    ----------
    voters
        The machines of the new voters, or their ids (dLegerSelfId), with commas. These brokers must be running.
    broker
        The broker group (brokerName).
    all_groups
        Every broker group. All are checked before one is changed.
    dry_run
        Check and print the plan, and change nothing.
    force
        For a group that has lost most of its voters. The command prints the time after which acknowledged messages may be lost, and asks
        for confirmation.
    yes
        Do not ask.
    """
    if not (words := words_of(voters)):
        raise ConfigError("name the new voters, as in west1,west2,west3")
    if all_groups == (broker is not None):
        raise ConfigError("say which broker groups to switch: give either -b GROUP or --all")
    if len(words) == 1:
        _warn("a single voter acknowledges messages that no other broker has: switch to three voters as soon as you can")
    elif len(words) % 2 == 0:
        _warn(f"{len(words)} voters tolerate no more failures than {len(words) - 1} voters: an odd number is better")
    # The plans that need the operator's answer. The question is asked between two client sessions, outside the event loop.
    unconfirmed: dict[str, SwitchPlan] = {}

    async def work(mq: Client) -> int:
        plans = await plan_groups(mq, broker, words, force=force)
        if dry_run:
            for plan in plans.values():
                if plan.survey.is_switched(plan.voters):
                    _say(plan.survey, f"done: {plan.survey.progress(plan.voters)}")
            print("dry run: nothing was changed")
        elif not yes and any(plan.forcing for plan in plans.values()):
            unconfirmed.update(plans)
        else:
            return await switch_groups(mq, plans)
        return 0

    if (code := with_client(work, namesrv)) or not unconfirmed:
        return code
    if not confirmed("Force the switch?"):
        return fail("nothing was changed")
    return with_client(lambda mq: switch_confirmed(mq, unconfirmed), namesrv)


async def plan_groups(mq: Client, broker: str | None, voters: list[str], *, force: bool) -> dict[str, SwitchPlan]:
    """Check each group, and print its plan. `voters` has ids or hosts. Raises `ConfigError` unless all can switch."""
    steps = Internals(mq.admin).switch_steps
    if not (surveys := await steps.survey(broker)):
        raise ConfigError("no broker is registered at the name server: start one, or check -n")

    async def plan_one(name: str) -> SwitchPlan:
        survey = surveys[name]
        return await steps.plan(survey, voter_ids(voters, survey.names), force=force)

    plans, failures = await ask_each(surveys, plan_one)
    _refuse(failures, surveys)
    for plan in plans.values():
        for line in describe(plan):
            _say(plan.survey, line)
    return plans


async def switch_confirmed(mq: Client, shown: Mapping[str, SwitchPlan]) -> int:
    """Plan each group again and switch it, after the operator has confirmed the plans in `shown`. Returns the exit code.

    The operator may have thought for a long time. Raises `ConfigError`, before any change, if a group may now lose more than was shown.
    """
    steps = Internals(mq.admin).switch_steps

    async def plan_again(name: str) -> SwitchPlan:
        before = shown[name]
        plan = await steps.plan(await steps.survey_again(before.survey, before.voters), before.voters, force=True)
        if plan.forcing and (before.forcing is None or plan.forcing.loses_more_than(before.forcing)):
            raise ConfigError(
                "the broker group has changed since the preview, and the forced switch may lose more messages than was shown, so it was "
                "not started: repeat the command to see a new preview"
            )
        return plan

    plans, failures = await ask_each(shown, plan_again)
    _refuse(failures, {name: plan.survey for name, plan in shown.items()})
    return await switch_groups(mq, plans)


async def switch_groups(mq: Client, plans: Mapping[str, SwitchPlan]) -> int:
    """Switch all groups at once. The failure of one does not stop the others. Returns the exit code."""
    steps = Internals(mq.admin).switch_steps
    try:
        _, failures = await ask_each(plans, lambda name: steps.carry_out(plans[name], partial(_say, plans[name].survey)))
    except* trio.Cancelled:
        _warn("the brokers continue each switch that has begun: repeat the command to see the result")
        raise
    for name, error in failures.items():
        error.args = (_of_group(plans[name].survey, str(error)),)
    return max(map(explain, failures.values()), default=0)


def describe(plan: SwitchPlan) -> list[str]:
    """The lines that tell the operator what a plan does, and what a forced switch may lose. Empty if nothing is left to do."""
    old = ", ".join(plan.survey.voters)
    new = ", ".join(plan.voters)
    if plan.asks_master:
        return [f"switch from {old} to {new}"]
    if plan.forcing is None:
        return [] if plan.survey.master else [f"the switch to the voters {new} was forced already"]
    lines = [f"force the voters {new} in place of {old}; {plan.forcing.best_member} has the most up-to-date log"]
    if plan.survey.may_elect:
        lines.append(
            "most of the present voters answer, but have not elected a master: `trmq ha status` may show a remedy that loses nothing"
        )
    lines.append("consumers may repeat messages; Apache's broadcasting consumers repeat all stored messages")
    lines.append(
        "changes of users, permissions, topics and settings may be lost together with the messages: if you have revoked any access, "
        "revoke it again"
    )
    if (shortest := plan.forcing.shortest) is not None:
        start = _moment(shortest.log_start_ms) if shortest.log_start_ms else f"offset {shortest.log_start}"
        lines.append(f"the log of {shortest.member} begins at {start}: older messages may be lost too, even if they have not expired")
    if not plan.forcing.safe_until_ms:
        return [*lines, "acknowledged messages of any age may be lost"]
    return [*lines, f"messages acknowledged after {_moment(plan.forcing.safe_until_ms)} may be lost"]


def _moment(ms: int) -> str:
    """A time in milliseconds since 1970 as local ISO time, with its zone."""
    return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=ms)).astimezone().isoformat(timespec="milliseconds")


def _refuse(failures: Mapping[str, TrmqError], surveys: Mapping[str, GroupSurvey]) -> None:
    """Raise one `ConfigError` that names each group's failure, if there is any."""
    if failures:
        raise ConfigError("; ".join([*(_of_group(surveys[name], str(error)) for name, error in failures.items()), "nothing was changed"]))


def _of_group(survey: GroupSurvey, text: str) -> str:
    return f"{survey.name}: {survey.names.reworded(text)}"


def _say(survey: GroupSurvey, text: str) -> None:
    print(escape_controls(_of_group(survey, text)), flush=True)


def _warn(text: str) -> None:
    print(f"warning: {text}", file=sys.stderr)
