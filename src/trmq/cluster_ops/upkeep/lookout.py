"""`Lookout`: asks the brokers and name servers of whole machines, and waits until a step may be taken.

It takes the brokers' addresses from the files. The name servers do not serve for that: a new or restarted one knows only some brokers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from math import inf

import trio

from trmq.client import Client
from trmq.client.admin import BrokerInfo
from trmq.client.core.routes import MASTER
from trmq.client.internals import Internals
from trmq.cluster_ops.moving.session import Reporter
from trmq.cluster_ops.processes.nodes import PORT_STEP, name_of
from trmq.cluster_ops.survey.reports import ask_all
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, TrmqError
from trmq.host import address_text
from trmq.wire.codes import RequestCode
from trmq.wire.headers.replica import ReadLog
from trmq.wire.signature import AWAITS_USERS

from .group_view import GroupView, Mark

LOOK_S = 0.5
"""The pause between two looks at the cluster."""
QUIET_S = 5.0
"""A shorter wait shows no cause. A broker that has just started knows no master yet, which would read like an outage."""
LAG_MAX_S = 10.0
"""A slave counts as caught up if it has the master's log of a look at most this long ago."""
STALL_S = 120.0
"""A wait ends with an error when it has seen nothing new for this long. The copy of a large log shows progress, and may take hours."""


class Stalled(TrmqError):
    """The cluster has not come to the state for which a step waits."""


class Lookout:
    """Looks at the machines in `ids`, which has their voter ids by host. `config` is that of any machine."""

    def __init__(self, mq: Client, config: BrokerConfig, ids: Mapping[str, str], report: Reporter) -> None:
        self._mq = mq
        self._config = config
        self._ids = ids
        self._report = report
        self._marks: dict[str, Mark | None] = {}
        """By broker group: the master's mark at the look of `_marked_at`."""
        self._marked_at = -inf

    async def groups(self) -> list[GroupView]:
        """Ask each machine's brokers, and return a view of each broker group, in the order of their numbers."""
        config = self._config
        numbers = range(1, max(1, config.broker_groups) + 1)
        infos = {(number, host): self._info(number, host) for number in numbers for host in self._ids}
        reports = dict(zip(infos, await ask_all(self._mq, list(infos.values())), strict=True))
        refusals = [report.error for report in reports.values() if report.denied]
        if refusals and all(report.error for report in reports.values()):
            raise ConfigError(f"the cluster refuses the operator's user ({refusals[0]}): use the newest copy of the cluster directory")
        if trio.current_time() >= self._marked_at + LAG_MAX_S:
            self._marked_at = trio.current_time()
            self._marks.clear()
        views = []
        for number in numbers:
            name = name_of(config.broker_name, number)
            view = GroupView(name, {host: reports[number, host] for host in self._ids}, self._ids, self._marks.get(name))
            self._marks[name] = view.goal
            views.append(view)
        return views

    async def let_check(self, number: int, host: str, offset: int) -> None:
        """Let the broker of group `number` on this machine read its log at this offset. It then finds damage there, and repairs it."""
        info = self._info(number, host)
        header = ReadLog(info.cluster, info.broker_name, offset, 1)
        await Internals(self._mq.admin).remoting.request(info.address, RequestCode.TRMQ_READ_LOG, header)

    def _info(self, number: int, host: str) -> BrokerInfo:
        config = self._config
        address = address_text(host, config.listen_port + PORT_STEP * (number - 1))
        return BrokerInfo(config.broker_cluster_name, name_of(config.broker_name, number), int(self._ids[host][1:]) + 1, address)

    async def why_no_routes(self, host: str, views: list[GroupView]) -> str:
        """The obstacle to counting on this machine's name server: it must list the master of each of these groups that serves clients."""
        listings, errors = await self._mq.admin.name_servers.listings()
        address = host, self._config.machine_namesrv_port
        if (listing := next((one for one in listings if one.address == address), None)) is None:
            return f"the name server on {host} does not answer ({errors.get(f'{host}:{address[1]}', 'the operator lacks its address')})"
        for view in views:
            if view.master is None or AWAITS_USERS in view.reports[view.master].runtime:
                continue
            listed = listing.groups[view.name].broker_addrs.get(MASTER) if view.name in listing.groups else None
            if listed is None:
                return f"the name server on {host} does not list the master of {view.name}"
        return ""

    async def wait(self, purpose: str, obstacle: Callable[[list[GroupView]], Awaitable[str]]) -> None:
        """Look at the cluster until `obstacle` returns "". Raises `Stalled`, with a text that begins with `purpose`."""
        seen = set[str]()
        deadline = 0.0
        quiet_until = trio.current_time() + QUIET_S
        while text := await obstacle(await self.groups()):
            if text not in seen:
                seen.add(text)
                deadline = trio.current_time() + STALL_S
            if trio.current_time() >= deadline:
                raise Stalled(f"gave up after waiting {STALL_S:.0f} s {purpose}, because {text}")
            if trio.current_time() >= quiet_until:
                self._report.status(f"waiting {purpose}: {text}")
            await trio.sleep(LOOK_S)
