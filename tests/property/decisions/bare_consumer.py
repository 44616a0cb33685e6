"""A consumer of queue 0 of T that makes the requests of one kind of client, one at a time, and records what it gets."""

from __future__ import annotations

from itertools import count
from typing import NamedTuple

import trio

from trmq.common.record import decode_records
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers import pull
from trmq.wire.trail import Trail
from trmq_specs.healthy_day import CommitRead, CommitSent, OffsetGiven, PlaceChosen, PullReturned
from trmq_specs.history import MessageHandled

PUSH, PULL = "CONSUME_PASSIVELY", "CONSUME_ACTIVELY"
HEARTBEAT_LATE_S = 0.05
COMMIT_S = 1.1


class Kind(NamedTuple):
    consume_type: str | None
    """None: it sends no heartbeat."""
    flags: int
    keeps_its_offset: bool = False
    """It does not ask the broker at a start, and commits nothing."""
    has_trail: bool = False
    model: str = "CLUSTERING"


KINDS = {
    "java-push": Kind(PUSH, 0),
    "go-push": Kind(PUSH, pull.PULL_SUBSCRIPTION),
    "lite-pull": Kind(PULL, pull.PULL_SUBSCRIPTION | pull.PULL_LITE),
    "broadcasting": Kind(PUSH, 0, keeps_its_offset=True, model="BROADCASTING"),
    "job": Kind(PULL, pull.PULL_SUBSCRIPTION, keeps_its_offset=True),
    "trmq-consumer": Kind(PUSH, pull.PULL_SUBSCRIPTION, has_trail=True),
    "trmq-reader": Kind(None, pull.PULL_SUBSCRIPTION, keeps_its_offset=True, has_trail=True),
}
"""A job is a plain pull consumer with its offsets in a database. As a rule, each kind has a consumer group of its name."""


class BareConsumer:
    """A *day* is a time without a fault for this consumer. It begins when a master has given it messages, and so has checked its offset.

    Each day has a name of its own in the history, so the clauses about a healthy day judge each of them."""

    def __init__(self, pair, kind, name=None, group=None):
        self.pair, self.kind, self.name, self.group = pair, KINDS[kind], name or kind, group or kind
        self.offset, self.trail, self.moved_from, self.choice = 0, Trail(), set(), {}
        self.is_running, self.connections = False, {}
        self.day, self.numbers = None, count()
        self.handled = []

    def note(self, kind, *fields):
        if self.day is not None:
            self.pair.events.append(kind(self.day, *fields))

    def begin_day(self):
        self.day = f"{self.name}, day {next(self.numbers)}"
        self.note(PlaceChosen, self.offset, trio.current_time())

    # --- its process

    async def start(self, node):
        has_new_id = self.kind.model == "CLUSTERING"
        self.client_id = f"{self.name}@{next(self.numbers) if has_new_id else 0}"
        self.version = 0 if self.kind is KINDS["job"] else self.pair.lab.world.host(self.name).wall_ms()
        if not self.kind.keeps_its_offset:
            client, began = await self.connection(node), trio.current_time()
            answer = await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, pull.QueryConsumerOffset(self.group, "T", 0))
            self.offset, self.trail = int(answer.ext.get("offset", 0)), Trail()
            self.note(CommitRead, self.offset, began, trio.current_time())
        self.is_running = True

    async def stop(self, *, is_clean):
        if self.is_running and not self.kind.keeps_its_offset:
            if is_clean:
                await self.commit(self.pair.master)
                await trio.sleep(COMMIT_S)
            else:
                self.day = None
        self.is_running = False
        await self.disconnect()

    async def disconnect(self):
        for client in self.connections.values():
            client.conn.close_soon("the client is done")
        self.connections.clear()
        await trio.sleep(0.01)

    async def connection(self, node, *, heartbeat_is_late=False):
        if node not in self.connections:
            client = self.connections[node] = await self.pair.connect(self.name, node)
            client.name = self.client_id
            if heartbeat_is_late:
                self.pair.lab.nursery.start_soon(self.send_heartbeat, client, HEARTBEAT_LATE_S)
            else:
                await self.send_heartbeat(client, 0)
        return self.connections[node]

    async def send_heartbeat(self, client, after_s):
        await trio.sleep(after_s)
        if self.kind.consume_type:
            await client.heartbeat(self.group, model=self.kind.model, version=self.version, kind=self.kind.consume_type)

    # --- its requests

    def trail_field(self):
        return {pull.LAST_READ: self.trail.text()} if self.kind.has_trail else {}

    def may_be_doubted_again(self):
        """The offset from which a consumer was moved is doubted once more."""
        return self.offset in self.moved_from and not self.kind.has_trail

    async def commit(self, node):
        if not self.is_running or self.kind.keeps_its_offset:
            return
        client = await self.connection(node)
        if self.may_be_doubted_again():
            self.day = None
        self.note(CommitSent, self.offset, trio.current_time(), node != self.pair.master)
        fields = {"consumerGroup": self.group, "topic": "T", "queueId": "0", "commitOffset": str(self.offset)}
        client.conn.oneway(RequestCode.UPDATE_CONSUMER_OFFSET, fields | self.trail_field())
        await trio.sleep(0.01)

    def seek(self, offset, ago_ms=0):
        self.offset, self.trail = offset, Trail()
        self.choice = {pull.OFFSET_CHOSEN: "true", pull.CHOSEN_AGO_MS: str(ago_ms)}
        self.note(PlaceChosen, offset, trio.current_time())

    async def read(self, node, most, *, heartbeat_is_late=False):
        """One pull."""
        if not self.is_running:
            if node != self.pair.master and not self.kind.keeps_its_offset:
                self.day = None  # a slave's copy of the group's offset is older
            await self.start(node)
        is_nameless = heartbeat_is_late and node not in self.connections
        if self.may_be_doubted_again() or (
            is_nameless and self.kind in (KINDS["go-push"], KINDS["job"])
        ):  # the broker cannot wait for these
            self.day = None
        client, began = await self.connection(node, heartbeat_is_late=heartbeat_is_late), trio.current_time()
        answer = await client.ask(RequestCode.PULL_MESSAGE, self.pull_fields(most))
        messages = list(decode_records(answer.body)) if answer.code == ResponseCode.SUCCESS else []
        moved_to = int(answer.ext["nextBeginOffset"]) if answer.code == ResponseCode.PULL_OFFSET_MOVED else None
        self.note(PullReturned, self.offset, bool(messages), moved_to, began, trio.current_time())
        self.choice = {}
        if moved_to is not None:
            self.moved_from.add(self.offset)
            self.offset, self.trail, self.day = moved_to, Trail(), None
        if messages:
            self.handle(messages)
        if messages and self.day is None and node == self.pair.master and not is_nameless:
            self.begin_day()
        if is_nameless:
            await trio.sleep(2 * HEARTBEAT_LATE_S)

    async def let_a_neighbour_read(self, node):
        """Another reader of this process shares its connection, and reads the first message."""
        fields = self.pull_fields(1) | {"queueOffset": "0", pull.LAST_READ: ""}
        await (await self.connection(node)).ask(RequestCode.PULL_MESSAGE, fields)

    def pull_fields(self, most):
        commits = self.kind.consume_type == PUSH and not (self.kind.keeps_its_offset or self.kind.has_trail) and self.offset > 0
        fields = {
            "consumerGroup": self.group,
            "topic": "T",
            "queueId": 0,
            "queueOffset": self.offset,
            "maxMsgNums": most,
            "sysFlag": self.kind.flags | pull.PULL_SUSPEND | pull.PULL_COMMIT_OFFSET * commits,
            "commitOffset": self.offset * commits,
            "suspendTimeoutMillis": 1,
            "subVersion": self.version,
            "expressionType": "TAG",
        }
        fields |= {"subscription": "*"} if self.kind.flags & pull.PULL_SUBSCRIPTION else {}
        fields |= {pull.OWN_PLACE: "true"} if self.kind.consume_type is None else {}
        return {name: str(value) for name, value in fields.items()} | self.trail_field() | self.choice

    def handle(self, messages):
        now, last = trio.current_time(), messages[-1]
        for one in messages:
            self.handled.append(MessageHandled(self.name, self.group, one.body.decode(), ("T", 0), "a", one.queue_offset, True, now))
            self.note(OffsetGiven, one.queue_offset, now)
        self.offset = last.queue_offset + 1
        self.trail.add(last.queue_offset, last.phy_offset, last.store_ms)
