"""One run of `trmq verify`: find the brokers, create a topic, send and consume, cause and undo faults, read everything, and judge."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime

import attrs
import trio

from trmq.client import Client, connect, parse_name_servers
from trmq.errors import ConfigError, ConnectionLost, RequestTimeout, RouteNotFound, TrmqError
from trmq.host import Host
from trmq.message import MessageQueue
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq_specs.history import TopicDrained

from .faults import Fault, Injector
from .judge import UNSEEN, VIOLATED, Finding, Promise, judge, promises
from .members import BrokerWatcher, WatchedBroker
from .observer import Observer
from .plan import Plan
from .reading import read_brokers, to_events
from .workload import Workload

FIRST_QUESTION = 4.0
"""Seconds for connecting to a name server at the start, and again for its answer."""
SEND_END = 20.0
"""Seconds that the last sends may take, beyond the plan's duration and patience."""
SETTLE = 1.0
"""Seconds to wait before the final read."""
DRAIN_IDLE = 25.0
"""The wait for the consumers ends after this many seconds without a delivery."""
GOOD_BYE = 15.0
"""Seconds for deleting the run's topic and group."""

# The exit codes. BROKEN: a clause was violated. FAILED: the run is incomplete.
OK = 0
FAILED = 1
BROKEN = 6
INTERRUPTED = 130


class NotRocketMQ(ConfigError):
    """The program at the address is not a name server."""


class NameServerUnreachable(ConnectionLost):
    """No name server could be reached."""


@attrs.define
class Result:
    """All observations of a run. `problem` says why the run could not finish."""

    plan: Plan
    observer: Observer
    members: list[WatchedBroker]
    promises: list[Promise]
    faults: list[Fault]
    findings: list[Finding] = attrs.field(factory=list)
    notes: list[str] = attrs.field(factory=list)
    problem: str = ""
    interrupted: bool = False
    sent_until: float = 0.0
    seconds: float = 0.0
    read_count: int = 0
    date: str = ""

    @property
    def verdict(self) -> str:
        """The outcome in one word. A violation counts even in an unfinished run, and a run that has tested no clause is "incomplete"."""
        if any(finding.state == VIOLATED for finding in self.findings):
            return "violated"
        if self.interrupted:
            return "interrupted"
        return "incomplete" if self.problem or all(finding.state == UNSEEN for finding in self.findings) else "held"

    @property
    def exit_code(self) -> int:
        if self.interrupted:
            return INTERRUPTED
        return {"violated": BROKEN, "held": OK}.get(self.verdict, FAILED)


async def verify(plan: Plan, host: Host, interrupt: trio.Event, say: Callable[[str], None]) -> Result:
    """Runs `plan` and checks the result. Setting `interrupt` ends the sending; the observations until then are still checked.

    Raises `NameServerUnreachable`, `NotRocketMQ` or `ConfigError` before it changes the cluster.
    """
    await check_name_server(plan, host)
    token = "".join(host.random.choice("abcdefghijklmnopqrstuvwxyz0123456789") for _ in range(8))
    plan = attrs.evolve(plan, topic=plan.topic or f"verify_{token}")
    async with trio.open_nursery() as nursery, connect(plan.namesrv, host=host, credentials=plan.credentials) as client:
        observer = Observer(plan.topic, f"verify_{token}")
        run = Verification(plan, observer, client, host, BrokerWatcher(plan, observer, client, host, nursery), interrupt, say)
        try:
            result = await run.play(nursery)
        finally:
            with trio.move_on_after(GOOD_BYE, shield=True):
                await run.clean_up()
        nursery.cancel_scope.cancel()
    result.seconds = observer.now
    return result


async def check_name_server(plan: Plan, host: Host) -> None:
    """Check that a name server answers at one of the addresses. Raises `NameServerUnreachable` or `NotRocketMQ` for the last one."""
    problem: TrmqError | None = None
    other = "does not speak RocketMQ's protocol"
    for address in parse_name_servers(plan.namesrv):
        where = f"{address[0]}:{address[1]}"
        async with trio.open_nursery() as nursery:
            remoting = RemotingClient(host, nursery, connect_timeout=FIRST_QUESTION)
            try:
                answer = await remoting.request(address, RequestCode.GET_BROKER_CLUSTER_INFO, timeout=FIRST_QUESTION)
                if answer.code == 0:
                    return
                who = "probably a broker" if answer.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED else "another program"
                problem = NotRocketMQ(f"{who} answers at {where}, not a name server: {answer.remark or answer.code}")
            except RequestTimeout:
                problem = NotRocketMQ(f"{where} accepts connections and does not answer as a name server of RocketMQ would")
            except ConnectionLost as error:
                refused = NameServerUnreachable(f"no name server can be reached: {error}", definite=True)
                problem = refused if error.definite else NotRocketMQ(f"the program at {where} {other}: {error}")
            except TrmqError as error:
                problem = NotRocketMQ(f"the program at {where} {other}: {error}")
            finally:
                with trio.move_on_after(1, shield=True):
                    await remoting.aclose()
                nursery.cancel_scope.cancel()
    assert problem is not None
    raise problem


@attrs.define
class Verification:
    """The phases of one run, and the state that they share. Call `play`, and then always `clean_up`.

    `say` prints progress for the user. `problem` says why the run cannot finish, and `notes` collects remarks for the report.
    """

    plan: Plan
    observer: Observer
    client: Client
    host: Host
    members: BrokerWatcher
    interrupt: trio.Event
    say: Callable[[str], None]
    topic_made: bool = False
    group_made: bool = False
    queues: list[MessageQueue] = attrs.field(factory=list)
    problem: str = ""
    notes: list[str] = attrs.field(factory=list)
    read_count: int = 0

    async def play(self, nursery: trio.Nursery) -> Result:
        """Run all phases, from creating the topic to the verdict. The consumers work until the final read is over."""
        await self.prepare()
        self.observer.sent_from = self.observer.now
        nursery.start_soon(self.members.keep_looking)
        workload = Workload(self.plan, self.observer, self.members, self.client, self.host)
        workload.queues = tuple(self.queues)
        injector = Injector(self.plan, self.members, self.say)
        promised = promises(self.members, self.plan)
        self.say(
            f"topic {self.plan.topic}: {self.plan.rate:g} messages/s for {self.plan.duration:g} s, "
            f"3 producers with {workload.lanes} sends at a time, and a consumer group with changing members"
        )
        async with trio.open_nursery() as consuming:
            consuming.start_soon(workload.consume)
            try:
                await self.flow(workload, injector)
            finally:
                await injector.mend()
            sent_until = self.observer.now
            await self.wait_for_masters(injector.mending)
            read = await self.final_read()
            consuming.cancel_scope.cancel()
        return self._result(injector, promised, read, sent_until)

    def _result(self, injector: Injector, promised: list[Promise], read: set[str], sent_until: float) -> Result:
        """Judge the observations, and build the result. `read` names the broker groups that were read at the end."""
        result = Result(
            self.plan,
            self.observer,
            list(self.members.known.values()),
            promised,
            injector.faults,
            notes=self.notes,
            problem=self.problem,
            interrupted=self.interrupt.is_set(),
            sent_until=sent_until,
            date=datetime.now(UTC).isoformat(timespec="seconds"),
        )
        result.findings = judge(self.observer, self.members, self.plan, read, self.notes)
        result.read_count = self.read_count
        if not self.observer.acks and not result.problem:
            result.problem = "no message was answered as stored"
        for fault in injector.faults:
            if not fault.struck:
                self.notes.append(f"the command at {fault.at:.1f} s affected no known broker: {fault.command}")
        return result

    async def prepare(self) -> None:
        """Find the brokers, and create the run's topic and consumer group.

        Raises `ConfigError` without a master, or if the topic exists.
        """
        await self.members.look()
        if not self.members.known or not any(member.broker_id == 0 for member in self.members.known.values()):
            raise ConfigError(f"the name server at {self.plan.namesrv} knows no master broker: start one, or name another cluster")
        admin = self.client.admin
        try:
            await admin.route(self.plan.topic)
        except RouteNotFound:
            pass
        else:
            raise ConfigError(
                f"topic {self.plan.topic} exists: the run makes a topic of its own and removes it, so name one that does not exist"
            )
        await admin.create_topic(self.plan.topic, queues=self.plan.queues)
        self.topic_made = True
        await admin.create_group(self.observer.consumer_group)
        self.group_made = True
        await self._wait_for_route()

    async def _wait_for_route(self) -> None:
        """Wait up to 5 s until the route has queues at every master, and keep the queues. Raises `ConfigError` if it has none."""
        with trio.move_on_after(5.0):
            while True:
                route = await self.client.admin.route(self.plan.topic)
                self.queues = sorted(route.publish)
                masters = {member.group for member in self.members.known.values() if member.broker_id == 0}
                if {queue.broker_name for queue in self.queues} >= masters:
                    return
                await trio.sleep(0.05)
        if not self.queues:
            raise ConfigError(f"topic {self.plan.topic} was created, but no name server lists its queues")

    async def flow(self, workload: Workload, injector: Injector) -> None:
        """Sends messages and causes faults until the time is over, the user interrupts, or the cluster stops answering."""
        start = self.observer.start + self.observer.sent_from
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._until_over, workload, start)
            nursery.start_soon(self._until_silence, workload)
            nursery.start_soon(self._faults, injector, workload, nursery.cancel_scope)
            with trio.move_on_after(self.plan.duration + self.plan.patience + SEND_END) as limit:
                await workload.produce()
            if limit.cancelled_caught:
                self.notes.append("some sends did not end")
            workload.stop.set()
            if self.interrupt.is_set() or self.problem:
                nursery.cancel_scope.cancel()
        await injector.mend()

    async def _faults(self, injector: Injector, workload: Workload, scope: trio.CancelScope) -> None:
        """Cause the planned faults. If that fails, note the problem, stop the workload and cancel `scope`."""
        try:
            await injector.run(self.plan.duration)
        except TrmqError as error:
            self.problem = str(error)
            workload.stop.set()
            scope.cancel()

    async def _until_over(self, workload: Workload, start: float) -> None:
        """Stop the workload when the plan's duration is over, or when the user interrupts."""
        with trio.move_on_at(start + self.plan.duration):
            await self.interrupt.wait()
        workload.stop.set()

    async def _until_silence(self, workload: Workload) -> None:
        """Stops the workload if no send succeeds for `patience` seconds."""
        while not workload.stop.is_set():
            quiet = self.observer.now - self.observer.last_ack()
            if quiet > self.plan.patience:
                gone = (
                    ", ".join(f"{member.address} is {member.state}" for member in self.members.away())
                    or "all brokers answer status requests"
                )
                self.problem = f"the cluster did not come back: no send was answered as stored for {quiet:.0f} s ({gone})"
                workload.stop.set()
                return
            with trio.move_on_after(min(1.0, self.plan.patience - quiet + 0.01)):
                await workload.stop.wait()

    async def wait_for_masters(self, mending: bool) -> None:
        """Wait until every broker group has a master that answers, for at most the plan's `patience`.

        After a problem or an interrupt, the wait is at most 5 s. But `mending` says that a broker is restarting, and it gets its full time
        even after an interrupt.
        """
        patience = self.plan.patience
        if self.problem or (self.interrupt.is_set() and not mending):
            patience = min(5.0, patience)
        elif self.interrupt.is_set():
            self.say("interrupted; waiting for the brokers that were started again (Ctrl-C ends this)")
        with trio.move_on_after(patience) as limit:
            while not self.members.all_groups_have_a_master():
                await self.members.changed.park()
        if limit.cancelled_caught and not self.problem and not self.interrupt.is_set():
            self.problem = "the cluster did not come back: " + ", ".join(f"{m.address} is {m.state}" for m in self.members.away())

    async def final_read(self) -> set[str]:
        """Read all queues at the brokers, and wait for the consumers. Returns the broker groups that were read."""
        await trio.sleep(SETTLE)
        looks = await read_brokers(self.members, self.queues)
        events, read = to_events(looks, self.plan.topic, self.observer.now)
        for look in looks:
            if look.refusal:
                self.notes.append(f"{look.member.address} ({look.member.role}) could not be read: {look.refusal}")
        unread = [group for group in self.members.groups if group not in read]
        if unread:
            self.notes.append(f"no broker of group {', '.join(unread)} could be read, so its messages are not checked")
        there = {id for look in looks for ids in look.queues.values() for id in ids.values()}
        self.read_count = len(there)
        if not self.interrupt.is_set() and not self.problem and not unread:
            await self.drain(there)
        self.observer.events += events
        return read

    async def drain(self, there: set[str]) -> None:
        """Wait until the consumers have received all messages with the ids `there`, or nothing new for a while.

        Unless the user interrupts, the history then says that the consumers have had their time (`TopicDrained`).
        """
        self.say(f"{len(there):,} messages read; waiting for the consumers")
        while not there <= self.observer.had and not self.interrupt.is_set():
            with trio.move_on_after(min(DRAIN_IDLE, self.plan.patience)) as limit:
                await self.observer.news.park()
            if limit.cancelled_caught:
                break
        if not self.interrupt.is_set():
            self.observer.events.append(TopicDrained(self.observer.consumer_group, self.plan.topic, self.observer.now))

    async def clean_up(self) -> None:
        """Delete the run's topic and consumer group, unless the plan keeps them. They stay if a broker group has no master."""
        if self.plan.keep:
            return
        if not self.members.all_groups_have_a_master():
            self.notes.append(f"topic {self.plan.topic} and group {self.observer.consumer_group} are left behind: a group has no master")
            return
        try:
            if self.group_made:
                await self.client.admin.delete_group(self.observer.consumer_group)
            if self.topic_made:
                await self.client.admin.delete_topic(self.plan.topic)
        except TrmqError as error:
            self.notes.append(f"topic {self.plan.topic} and group {self.observer.consumer_group} may be left behind: {error}")
