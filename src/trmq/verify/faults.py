"""Runs the operator's fault commands during the workload of `trmq verify`: kill and restart, pause and resume.

Every fault is undone before the run ends, also after an interrupt. Commands run through `/bin/sh`. A command that starts a server may stay
in the foreground: the run does not wait for it and leaves it running.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable

import attrs
import trio

from trmq.errors import TrmqError
from trmq.real_host.children import out_of_reach_of_ctrl_c

from .members import SILENT, BrokerWatcher
from .plan import Plan

STRIKE_MAX_S = 60.0
"""The command that causes a fault must end within this time."""
SPARE_S = 2.0
"""Sending continues for at least this long after the last fault is undone."""


class CommandFailed(TrmqError):
    """One of the operator's commands failed."""


@attrs.define
class Fault:
    """A fault that the run caused.

    Its times are those of the `Observer`. `struck` maps each address that stopped answering to its state.
    """

    kind: str
    command: str
    at: float
    struck: dict[str, str] = attrs.field(factory=dict)
    mended: float = 0.0
    """When the fault was undone; 0 until then."""
    back: float | None = None
    """When every group had an answering master again."""


class Injector:
    """Causes the plan's faults one after the other, undoes them, and records them in `faults`. `say` gets lines for the operator."""

    def __init__(self, plan: Plan, members: BrokerWatcher, say: Callable[[str], None]) -> None:
        self.plan = plan
        self.members = members
        self.say = say
        self.faults: list[Fault] = []
        self._open: tuple[Fault, str] | None = None
        """The fault that is not undone yet, with the command that undoes it."""

    @property
    def mending(self) -> bool:
        """Whether the brokers of the last fault have not been seen back yet."""
        return bool(self.faults) and self.faults[-1].back is None

    async def run(self, until: float) -> None:
        """Cause one fault in each period, kills and pauses in turn, as long as a fault can end before `until`.

        `until` is in seconds since the sending began.
        """
        pairs = [pair for pair in (("kill", self.plan.kill, self.plan.restart), ("pause", self.plan.pause, self.plan.resume)) if pair[1]]
        number = 0
        observer = self.members.observer
        while pairs:
            due = (number + 1) * self.plan.period - self.plan.down - min(SPARE_S, (self.plan.period - self.plan.down) / 2)
            now = observer.now - observer.sent_from
            if max(due, now) + self.plan.down > until:
                return
            await trio.sleep(max(0.0, due - now))
            kind, strike, mend = pairs[number % len(pairs)]
            await self._one(kind, strike, mend)
            number += 1

    async def _one(self, kind: str, strike: str, mend: str) -> None:
        """Run the command `strike`, note for the plan's `down` seconds which brokers stop answering, and then run the command `mend`.

        After that, wait at most the plan's `patience` until every group has a master that answers. Raises `CommandFailed`.
        """
        observer = self.members.observer
        members = self.members
        fault = Fault(kind if kind == "pause" else self.plan.fault, strike, observer.now)
        self.faults.append(fault)
        members.struck_at = len(observer.events)
        members.pausing = kind == "pause"
        members.struck_s = float("inf")
        self._open = (fault, mend)
        try:
            with trio.fail_after(STRIKE_MAX_S):
                await self._command(kind, strike)
        except trio.TooSlowError:
            raise CommandFailed(f"the command after --{kind} did not end within {STRIKE_MAX_S:g} s") from None
        members.struck_s = observer.now
        ends = observer.now + self.plan.down
        while (left := ends - observer.now) > 0:
            with trio.move_on_after(left):
                await members.changed.park()
            fault.struck |= {
                member.address: member.state
                for member in members.away()
                if member.away[-1][1] >= fault.at
                and (member.away[-1][0] != SILENT or kind != "pause")
                and not members.may_be_changing_its_role(member)
            }
        hit = ", ".join(f"{address} is {state}" for address, state in sorted(fault.struck.items())) or "no broker stopped answering"
        self.say(f"{fault.kind}: {hit}")
        await self.mend()
        with trio.move_on_after(self.plan.patience):
            while not members.all_groups_have_a_master():
                await members.changed.park()
            fault.back = observer.now
            self.say(f"every group has a master that answers, {fault.back - fault.mended:.1f} s after the fault was undone")

    async def mend(self) -> None:
        """Undoes the current fault, if any. It is shielded, so it also works during cancellation."""
        if self._open is None:
            return
        fault, command = self._open
        self._open = None
        with trio.CancelScope(shield=True):
            fault.mended = self.members.mended_s = self.members.observer.now
            self.members.struck_at = None
            await self._command("resume" if fault.kind == "pause" else "restart", command)

    async def _command(self, what: str, text: str) -> None:
        """Run the shell command `text` of the option `--what`. Raises `CommandFailed` if it ends with an error while this waits."""
        process = await trio.lowlevel.open_process(
            ["/bin/sh", "-c", text], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, **out_of_reach_of_ctrl_c()
        )
        # A command that starts a server may stay in the foreground. So this waits only long enough to see an immediate failure.
        waits = 0.3 if what in ("restart", "resume") else STRIKE_MAX_S
        with trio.move_on_after(waits):
            await process.wait()
        if process.returncode:
            raise CommandFailed(f"the command after --{what} ended with code {process.returncode}: {text}")
