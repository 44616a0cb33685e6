"""`Watcher`: samples the cluster for the console at intervals, because servers announce no changes.

The lists on the console's pages come from its memory, so a server that hangs delays them by `FRESH_WAIT_S` at most.

Each machine of a cluster has a console, and most of the time nobody looks at it. A sample of the topics or the groups reads each queue at
the master. So these tables are sampled often only while the console has a visitor.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import attrs
import trio

from trmq.client import Client
from trmq.client.admin import BrokerInfo
from trmq.client.core.master_check import unreached_masters
from trmq.client.core.parallel import ask_each
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.cluster import down_groups, generations_of
from trmq.cluster_ops.survey.elections import ask_controllers
from trmq.cluster_ops.survey.groups import group_rows
from trmq.cluster_ops.survey.replication import describe
from trmq.cluster_ops.survey.reports import BrokerReport, ask_all
from trmq.cluster_ops.survey.starting import starting_brokers
from trmq.cluster_ops.survey.topics import topic_rows
from trmq.errors import RemoteRefused, TrmqError
from trmq.runtime.signals import Broadcast
from trmq.wire.codes import RequestCode
from trmq.wire.signature import CONSOLE_LOGIN

from .picture import Picture
from .series import Series
from .timeline import Timeline

logger = logging.getLogger("trmq.console")

BROKERS_S = 2.0
"""The longest pause between two samples of the brokers."""
TABLES_S = 5.0
"""The shortest pause between two samples of the topics, or of the consumer groups."""
UNVISITED_S = {"groups": 30.0, "topics": 300.0}
"""The longest pause between two samples of each table while the console has no visitor. Only the groups have a history."""
JITTER = 0.2
"""`BROKERS_S` and `UNVISITED_S` are shortened by a random share up to this.

Consoles that have started together would otherwise ask at the same moment.
"""
VISIT_S = 60.0
"""The console has a visitor for this long after a request."""
FRESH_WAIT_S = 1.0
"""A new visitor waits at most this long for new samples, and then gets the old ones."""
PAUSE_MAX_S = 60.0
REST = 10
"""After reading a table, the watcher rests this many times as long. So a large cluster is asked less often."""
NO_BROKER_YET = "no broker has answered the console yet"
HISTORIES_MAX = 2000
"""The stuck groups and those with the highest lag have a history."""

Sample = Callable[[], Awaitable[str | None]]
"""Takes one sample. It returns what the sample lacks, or None."""


@attrs.define
class Sampled:
    """The state of one kind of sample. `ms` is the time of the last one. `error` says what it lacks, or why a later one failed."""

    ms: int = 0
    error: str = ""


class Watcher:
    """Keeps the latest samples of brokers, topics and consumer groups, and their history.

    `mq` has the console's own user. `uniform` draws a number between its arguments, for the jitter. By default there is none.
    """

    def __init__(self, mq: Client, wall_ms: Callable[[], int], uniform: Callable[[float, float], float] = max) -> None:
        self.mq = mq
        self._uniform = uniform
        self._wall_ms = wall_ms
        self.picture = Picture()
        self.timeline = Timeline()
        self.name_servers: dict[str, str] = {}
        """Address -> its error, empty if it answers."""
        self.topics: dict[str, dict[str, Any]] = {}
        self.groups: list[dict[str, Any]] = []
        self.lags: dict[str, Series] = {}
        """The history of the lag, by consumer group."""
        self.totals = {name: Series() for name in ("in_per_s", "out_per_s", "lag")}
        self.sampled = {name: Sampled() for name in ("brokers", "topics", "groups")}
        self.requires_login = False
        """Whether any broker has ever reported consoleLoginRequired. It stays true, so that an outage cannot open the pages to all."""
        self.broker_answered = trio.Event()
        """Set at the first answer of a broker.

        Until then it is unknown whether the pages need a login, so no topic and no consumer group is read.
        """
        self._brokers: list[BrokerInfo] = []
        """The brokers that the next sample asks even if no name server lists them."""
        self._down: set[str] = set()
        """The broker groups that the name servers have listed without any broker."""
        self._brokers_tried = trio.Event()
        self._visited_until = -math.inf
        self._fresh_by = -math.inf
        """Until then, requests wait for new samples. Later ones do not, so a sample that hangs delays only the first page."""
        self._visitor_came = Broadcast()
        self._outdated: set[str] = set()
        """The tables whose next sample was put off for lack of a visitor."""
        self._sample_ended = Broadcast()

    async def run(self) -> None:
        """Take samples until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_brokers)
            await self._brokers_tried.wait()
            if not self.broker_answered.is_set():
                self.sampled["topics"].error = NO_BROKER_YET
                self.sampled["groups"].error = NO_BROKER_YET
                await self.broker_answered.wait()
            nursery.start_soon(self._follow_table, "topics", self._sample_topics)
            nursery.start_soon(self._follow_table, "groups", self._sample_groups)

    async def visit(self) -> None:
        """Note that somebody looks at the samples. If some were put off, wait up to `FRESH_WAIT_S` for them."""
        now = trio.current_time()
        if now > self._visited_until:
            self._fresh_by = now + FRESH_WAIT_S
            self._visitor_came.notify_all()
        self._visited_until = now + VISIT_S
        with trio.move_on_at(self._fresh_by):
            while self._outdated:
                await self._sample_ended.wait()

    async def _follow_brokers(self) -> None:
        """Sample the brokers for ever. The timeline and the need for a login depend on that, so it goes on without a visitor."""
        while True:
            await self._take("brokers", self._sample_brokers)
            self._brokers_tried.set()
            await trio.sleep(self._jittered(BROKERS_S))

    async def _follow_table(self, name: str, sample: Sample) -> None:
        """Sample a table for ever.

        Between two samples it rests `REST` times as long as the last one took, but at least `TABLES_S` and at most `PAUSE_MAX_S`. Then it
        waits for a visitor, but only until `UNVISITED_S` after the last sample.
        """
        while True:
            began = trio.current_time()
            await self._take(name, sample)
            self._outdated.discard(name)
            self._sample_ended.notify_all()
            ended = trio.current_time()
            await trio.sleep(min(max(TABLES_S, (ended - began) * REST), PAUSE_MAX_S))
            if trio.current_time() > self._visited_until:
                self._outdated.add(name)
                with trio.move_on_at(ended + self._jittered(UNVISITED_S[name])):
                    await self._visitor_came.wait()

    def _jittered(self, pause_s: float) -> float:
        return pause_s * self._uniform(1 - JITTER, 1)

    async def _take(self, name: str, sample: Sample) -> None:
        """Call `sample`, and record its outcome in `sampled[name]`."""
        state = self.sampled[name]
        try:
            state.error = await sample() or ""
            state.ms = self._wall_ms()
        except TrmqError as error:
            state.error = str(error)
        except Exception as error:  # a server of another version must not end the console and its history
            if not state.error:
                logger.exception(
                    "the console cannot refresh its view of the %s, because a server's answer cannot be read; the console keeps trying",
                    name,
                )
            state.error = f"an answer about the {name} cannot be read: {error!r}"

    async def _sample_brokers(self) -> None:
        """Ask the name servers, brokers and controllers. Then update the picture, the timeline and the total rates."""
        servers = self.mq.admin.name_servers
        known, errors = await servers.groups()
        name_servers = {f"{ip}:{port}": "" for ip, port in servers.addresses} | errors
        listed = [BrokerInfo(group.cluster, name, *member) for name, group in known.items() for member in group.broker_addrs.items()]
        if any(group.trmq_hidden or group.generation for group in known.values()):
            listed += await self._standbys({info.address for info in listed})
        reports, unlisted = await self._ask_brokers(listed, may_forget=not all(name_servers.values()))
        if not self.requires_login:
            self.requires_login = await self._any_requires_login(reports)
        controllers = await ask_controllers(self.mq, [report.config for report in reports])
        unreached = await unreached_masters(servers, self._wall_ms()) if listed else {}
        starting = await starting_brokers(self.mq, reports)
        now = self._wall_ms()
        self.name_servers = name_servers
        groups = describe(reports, now, controllers, unreached, generations_of(known), starting)
        for group in groups:
            main = {member["address"] for member in group["members"] if "standby" not in member}
            if missing := [info.address for info in unlisted if info.address in main]:
                group["problems"].append(f"no name server lists {', '.join(missing)} now")
        # A group that was down, and that no name server knows any more, was removed. That is certain only if all name servers answer.
        if not errors:
            self.picture.forget(self._down - known.keys())
            self._down = {name for name, group in known.items() if not group.broker_addrs}
        self.picture.take(now, down_groups(known, None) + groups, reports)
        if not self.picture.is_blank:
            self.broker_answered.set()
        self.timeline.take(now, self.picture.groups, {address: not error for address, error in name_servers.items()})
        if members := [member for group in self.picture.groups for member in group["members"] if member["alive"]]:
            self.totals["in_per_s"].add(now, sum(member["in_per_s"] for member in members if member["role"] != "SLAVE"))
            self.totals["out_per_s"].add(now, sum(member["out_per_s"] for member in members))

    async def _any_requires_login(self, reports: list[BrokerReport]) -> bool:
        """Whether any broker has consoleLoginRequired. Raises the error of a broker that cannot be asked for it.

        A broker may refuse to show its configuration to the console's user. It still reports this setting in its answer to TRMQ_NONCE.
        """
        if any(report.config.get(CONSOLE_LOGIN) == "true" for report in reports):
            return True
        remoting = Internals(self.mq.admin).remoting
        refusing = [report.info.address for report in reports if report.denied]
        answers, failures = await ask_each(refusing, lambda address: remoting.request(address, RequestCode.TRMQ_NONCE))
        if any(CONSOLE_LOGIN in answer.ext for answer in answers.values()):
            return True
        # This broker may require a login. The sample must fail, or the pages would open without one.
        for error in failures.values():
            raise error
        return False

    async def _standbys(self, listed: set[str]) -> list[BrokerInfo]:
        """Return the standbys whose addresses are not in `listed`. The list is empty if the name servers cannot be asked."""
        with suppress(TrmqError):
            return [info for info in await self.mq.admin.cluster(with_standbys=True) if info.standby and info.address not in listed]
        return []

    async def _ask_brokers(self, listed: list[BrokerInfo], may_forget: bool) -> tuple[list[BrokerReport], list[BrokerInfo]]:
        """Ask the `listed` brokers and those of earlier samples. Returns the reports, and the brokers that answer but are not listed.

        A name server that is down or has restarted lacks brokers that still run. With `may_forget`, a broker that is neither listed nor
        answers is not asked again.
        """
        addresses = {info.address for info in listed}
        asked = listed + [info for info in self._brokers if info.address not in addresses]
        answers = await ask_all(self.mq, asked)
        unlisted = [_with_own_id(report) for report in answers[len(listed) :] if report.denied or not report.error]
        reports = sorted(answers[: len(listed)] + unlisted, key=lambda report: attrs.astuple(report.info))
        self._brokers = [report.info for report in reports] if may_forget else asked
        return reports, [report.info for report in unlisted]

    async def _sample_topics(self) -> None:
        self.topics = {row["topic"]: row for row in await topic_rows(self.mq, system=True)}

    async def _sample_groups(self) -> str | None:
        """Read the consumer groups. Returns what the sample lacks, or None. A partial sample leaves the histories as they are."""
        brokers = await self.mq.admin.cluster()
        rows = await group_rows(self.mq, lambda _: suppress(RemoteRefused), brokers=brokers)
        self.groups = sorted(rows, key=lambda row: (not row["stuck"], -(row["lag"] or 0)))
        if absent := sorted({group["broker"] for group in self.picture.groups} - {info.broker_name for info in brokers}):
            return f"the numbers are partial: no broker of {', '.join(absent)} is registered"
        self._record_lags()
        return None

    def _record_lags(self) -> None:
        """Add the present lags to the histories. Only the first `HISTORIES_MAX` groups keep theirs."""
        now = self._wall_ms()
        kept = self.groups[:HISTORIES_MAX]
        self.lags = {row["group"]: self.lags.get(row["group"]) or Series() for row in kept}
        for row in kept:
            if row["lag"] is not None:
                self.lags[row["group"]].add(now, row["lag"])
        if not self.groups or any(row["lag"] is not None for row in self.groups):
            self.totals["lag"].add(now, sum(row["lag"] or 0 for row in self.groups))


def _with_own_id(report: BrokerReport) -> BrokerReport:
    """Return the report with the id from the broker's configuration. An election may have changed the id that the name server knew."""
    return attrs.evolve(report, info=attrs.evolve(report.info, broker_id=int(report.config.get("brokerId", report.info.broker_id))))
