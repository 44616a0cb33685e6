"""The plan of a run of `trmq verify`, with the operator's expectations. The plan is validated before the run changes the cluster."""

from __future__ import annotations

from enum import StrEnum

import attrs

from trmq.credentials import Credentials
from trmq.errors import ConfigError
from trmq.wire.names import check_topic

DURATION_MAX = 86_400.0


class Expect(StrEnum):
    """Which broker must have a message after SEND_OK. `auto` takes the documented meaning of the broker's configured role."""

    auto = "auto"
    master = "master"
    slave = "slave"


@attrs.frozen(kw_only=True)
class Plan:
    """The options of a run, in real seconds. A fault begins every `period`, lasts for `down`, and is then undone."""

    namesrv: str
    topic: str = ""
    duration: float = 30.0
    rate: float = 200.0
    """Messages per second, of all producers together."""
    kill: str = ""
    restart: str = ""
    pause: str = ""
    resume: str = ""
    period: float = 10.0
    down: float = 3.0
    fault: str = "kill"
    """The effect of the --kill command, named as in `trmq_specs.history.NodeStopped`."""
    expect: Expect = Expect.auto
    patience: float = 60.0
    """How long the run waits for the cluster to answer again."""
    queues: int = 4
    keep: bool = False
    """The run does not remove its topic and its consumer group at the end."""
    credentials: Credentials | None = None

    @property
    def has_faults(self) -> bool:
        return bool(self.kill or self.pause)


def check(plan: Plan) -> Plan:
    """Returns the plan, or raises `ConfigError` for its first problem."""
    for one, other in (("kill", "restart"), ("pause", "resume")):
        if bool(getattr(plan, one)) != bool(getattr(plan, other)):
            given, missing = (one, other) if getattr(plan, one) else (other, one)
            raise ConfigError(f"--{given} without --{missing}: one command causes the fault and the other undoes it; give both")
    if not 1 <= plan.duration <= DURATION_MAX:
        raise ConfigError(f"--duration {plan.duration:g}: give 1 to {DURATION_MAX:g} seconds")
    if not 1 <= plan.rate <= 10_000:
        raise ConfigError(f"--rate {plan.rate:g}: give 1 to 10000 messages a second")
    if plan.down <= 0 or plan.period <= plan.down:
        raise ConfigError(
            f"--period {plan.period:g} and --down {plan.down:g}: a fault must be over before the next one begins, "
            "so give a --down above 0 and below --period"
        )
    if plan.has_faults and plan.period > plan.duration:
        raise ConfigError(
            f"--period {plan.period:g}: within --duration {plan.duration:g} no fault would ever begin; "
            "give a --period of at most --duration"
        )
    if plan.fault != "kill" and not plan.kill:
        raise ConfigError(f"--fault {plan.fault} describes the effect of --kill: give --kill and --restart")
    if plan.patience < 1:
        raise ConfigError(f"--patience {plan.patience:g}: give at least 1 second")
    if plan.topic and (problem := check_topic(plan.topic)) is not None:
        raise ConfigError(problem)
    return plan
