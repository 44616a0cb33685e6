"""`trmq cluster add` and `trmq cluster drain`: their options. `trmq.cluster_ops.moving` does the work."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Literal

from trmq.cli.base.options import NameServer
from trmq.cli.base.progress import Progress, progress_line
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.cluster_ops.moving import DrainOptions, MoveContext, Ordered, add_group, drain_groups, undo_drain
from trmq.cluster_ops.moving.drain import MOVE_AFTER_S
from trmq.cluster_ops.moving.session import ROUTES_S
from trmq.errors import ConfigError


def add_cluster(
    broker: str, /, *, like: str | None = None, ordered: Ordered | None = None, route_seconds: float = ROUTES_S, namesrv: NameServer = None
) -> int:
    """Copy the users, topics, consumer groups and offsets to a new, running broker group, and then route a share of the sends to it.

    Example: trmq cluster add b

    Parameters
    ----------
    broker
        The new broker group (brokerName).
    like
        Copy the topics of this broker group. Default: the topics that all other broker groups of the cluster have.
    ordered
        For ordered topics: pause their sends to keep the order, ignore the order, or leave them to a later drain.
    route_seconds
        How long your clients may keep an old route.
    """
    return _run(lambda session: add_group(session, broker, like=like, ordered=ordered), route_seconds, namesrv)


def drain_cluster(
    *brokers: str,
    undo: bool = False,
    ordered: Literal["pause", "ignore"] | None = None,
    move_timers_after: float = MOVE_AFTER_S,
    force: bool = False,
    route_seconds: float = ROUTES_S,
    namesrv: NameServer = None,
) -> int:
    """Send no more messages to some broker groups, and wait until they can be stopped. Repeat the command to resume it.

    Example: trmq cluster drain a
    Example: trmq cluster drain a --undo

    Parameters
    ----------
    brokers
        The broker groups (brokerName), trmq's or Apache's.
    undo
        Let these broker groups accept sends again.
    ordered
        For ordered topics: pause their sends to keep the order, or ignore the order.
    move_timers_after
        Scheduled messages that are due in more than this many seconds move to other broker groups, and can then not be recalled.
        The command waits for the other scheduled messages.
    force
        Continue even if the drained groups have static, compaction or lite topics, or keep messages in RocksDB, or the other broker groups
        have no key index.
        Do not wait for broadcasting consumers.
    route_seconds
        How long your clients may keep an old route.
    """
    if not (names := list(dict.fromkeys(brokers))):
        raise ConfigError("name the broker group to drain: `trmq cluster list` shows them")
    choice = None if ordered is None else Ordered(ordered)
    if undo:
        return _run(lambda session: undo_drain(session, names, choice), route_seconds, namesrv)
    return _run(lambda session: drain_groups(session, names, DrainOptions(choice, move_timers_after, force)), route_seconds, namesrv)


def _run(work: Callable[[MoveContext], Awaitable[None]], route_seconds: float, namesrv: str | None) -> int:
    """Check `--route-seconds`, and run `work` with a client and a progress display. Returns the exit code."""
    if not 0 < route_seconds <= 3600:
        raise ConfigError(f"--route-seconds is {route_seconds:g}: give more than 0 and at most 3600; Java's clients need {ROUTES_S:g}")

    async def run(mq: Client) -> None:
        with progress_line() as show:
            await work(MoveContext(mq, Progress(show), route_seconds))

    return with_client(run, namesrv)
