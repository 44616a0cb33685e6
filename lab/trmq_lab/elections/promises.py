"""What each mode that elects promises for the six faults of a machine. The answers come from the model of the clauses, `Survival`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from trmq_specs.elections import Survival
from trmq_specs.history import GroupFormed, NodeStopped

BROKERS = ("a", "b", "c")
STOPS: Mapping[str, Any] = {"close": "close", "kill": "kill", "os-crash": "os", "power": "power", "machine": "disk", "disk": "disk"}
"""Fault -> how a history shows it. A dead machine is replaced by an empty one in the end."""
WITHOUT_ALL_ACK = ("P-EL-1", "P-EL-3", "P-EL-8", "P-EL-10")
"""The clauses that do not speak of acknowledged records."""


class Deployment(NamedTuple):
    title: str
    controllers: int
    all_ack: bool = True


DEPLOYMENTS = {
    "vote": Deployment("Three brokers that vote", 0),
    "controller": Deployment("Three brokers under a controller", 1),
    "controller-any-two": Deployment("Three brokers under a controller, allAckInSyncStateSet=false", 1, all_ack=False),
}


def _survives(mode: str, flush: str, *faults: str) -> bool:
    """Whether a whole group survives these faults together, each at another broker."""
    model = Survival(GroupFormed("controller" if DEPLOYMENTS[mode].controllers else "vote", BROKERS, flush == "sync"))
    for broker, fault in zip(BROKERS, faults, strict=False):
        model.step(NodeStopped(broker, STOPS[fault]))
    return model.survives()


def promise(mode: str, flush: str, fault: str) -> str:
    """Which messages may be lost although they were answered SEND_OK."""
    if not DEPLOYMENTS[mode].all_ack:
        return "messages that the next master has not copied"
    if _survives(mode, flush, fault, fault, fault):
        return "nothing, even if it hits all brokers"
    lost = "all messages of that group" if STOPS[fault] == "disk" else "messages not yet flushed"
    if not _survives(mode, flush, fault):
        return lost
    condition = "no other broker loses data" if _survives(mode, flush, fault, "kill", "kill") else "no other fault comes"
    return f"nothing if {condition} before the group is whole again; otherwise {lost}"


def clauses(mode: str, flush: str, fault: str) -> tuple[str, ...]:
    if not DEPLOYMENTS[mode].all_ack:
        return WITHOUT_ALL_ACK
    beyond = ("P-EL-R2",) if STOPS[fault] != "disk" and not _survives(mode, flush, fault, fault) else ()
    return ("P-EL-4", "P-EL-5", "P-EL-7" if DEPLOYMENTS[mode].controllers else "P-EL-6", "P-EL-10", *beyond)
