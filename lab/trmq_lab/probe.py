"""A client that sends single requests to a chosen broker, without routes or retries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import trio

from trmq.errors import ConnectionLost
from trmq.message import AUTO_CREATE_TOPIC
from trmq.wire import fastjson
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command, fields_of
from trmq.wire.headers.pull import PullMessage
from trmq.wire.headers.send import SendMessageV2
from trmq_lab.clients import TOPIC, Clients
from trmq_lab.tapped_nodes import TappedNodes
from trmq_lab.taps.disks import records_of
from trmq_lab.taps.network_tap import PORT
from trmq_specs.history import TableChanged, TableSeen

TABLES = {
    "topics": RequestCode.GET_ALL_TOPIC_CONFIG,
    "groups": RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
    "offsets": RequestCode.GET_ALL_CONSUMER_OFFSET,
    "delays": RequestCode.GET_ALL_DELAY_OFFSET,
}
MEMBERS = {"topics": "topicConfigTable", "groups": "subscriptionGroupTable", "offsets": "offsetTable", "delays": "offsetTable"}


class Probe:
    """`masters` maps each group to its master; the cluster keeps it current."""

    def __init__(self, nodes: TappedNodes, clients: Clients, masters: Mapping[str, str]) -> None:
        self.nodes = nodes
        self.clients = clients
        self.masters = masters
        self.passed_over = 0  # damaged records that `read_queue` skipped
        self._tables: dict[tuple[str, str], dict[str, str]] = {}

    def address(self, node: str) -> str:
        return f"{self.nodes.world.hosts[node].ip}:{PORT}"

    async def ask(self, node: str, code: int, fields: Mapping[str, str] | None = None, body: bytes = b"", timeout: float = 20.0) -> Command:
        """Send one request and return its answer. Reconnects once if the node has restarted."""
        remoting = (await self.clients.client("probe"))._instance.remoting
        try:
            return await remoting.request(self.address(node), code, fields or {}, body, timeout=timeout)
        except ConnectionLost:
            return await remoting.request(self.address(node), code, fields or {}, body, timeout=timeout)

    async def send_to(self, node: str, body: bytes = b"x", queue_id: int = 0, topic: str = TOPIC) -> Command:
        """A send to exactly this node, master or not."""
        key = (await self.clients.client("probe"))._instance.new_key()
        self.clients.named.add(key)
        fields = SendMessageV2(
            producer_group="p",
            topic=topic,
            default_topic=AUTO_CREATE_TOPIC,
            default_topic_queue_nums=4,
            queue_id=queue_id,
            sys_flag=0,
            born_timestamp=1_600_000_000_000,
            flag=0,
            properties=f"UNIQ_KEY\x01{key}\x02",
        )
        return await self.ask(node, RequestCode.SEND_MESSAGE_V2, fields_of(fields), body)

    async def pull_from(self, node: str, offset: int, queue_id: int = 0, *, hold_ms: int = 0) -> Command:
        fields = PullMessage(
            consumer_group="TOOLS_CONSUMER",
            topic=TOPIC,
            queue_id=queue_id,
            queue_offset=offset,
            max_msg_nums=32,
            sys_flag=4 | (2 if hold_ms else 0),
            commit_offset=0,
            suspend_timeout_millis=hold_ms,
            sub_version=0,
            subscription="*",
            expression_type="TAG",
        )
        return await self.ask(node, RequestCode.PULL_MESSAGE, fields_of(fields))

    async def read_queue(self, node: str, queue_id: int) -> list[str]:
        """Read each sound record of a queue. It passes over those that the broker refuses as damaged, as after a give-up."""
        found: list[str] = []
        offset = 0
        while True:
            began = offset
            answer = await self.pull_from(node, offset, queue_id)
            for message, _ in records_of(answer.body) if answer.code == 0 else ():
                if message is None or message.queue_offset != offset:
                    break
                found.append(message.properties.get("UNIQ_KEY", "?"))
                offset += 1
            is_at_damage = self.nodes.logs[node].corruptions and "is damaged at byte" in (answer.remark or "")
            if offset == began and answer.code and not is_at_damage:
                return found
            self.passed_over += offset == began
            offset += offset == began

    async def see_tables(self, *nodes: str) -> None:
        """Record the tables of each node. For a master, also record each change since the last call."""
        for node in nodes:
            for table, code in TABLES.items():
                entries = flat(fastjson.loads((await self.ask(node, code)).body).get(MEMBERS[table], {}))
                if node not in self.masters.values():
                    self.nodes.note(TableSeen(node, table, entries, trio.current_time()))
                    continue
                known = self._tables.setdefault((node, table), {})
                for key in sorted(known.keys() | entries.keys()):
                    if known.get(key) != entries.get(key):
                        self.nodes.note(TableChanged(node, table, key, entries.get(key, ""), trio.current_time()))
                self._tables[node, table] = entries
                self.nodes.note(TableSeen(node, table, entries, trio.current_time()))


def flat(table: Mapping[Any, Any]) -> dict[str, str]:
    """A table as key -> text. Each entry of a nested table gets its own key."""
    found: dict[str, str] = {}
    for key, value in table.items():
        if isinstance(value, Mapping) and all(isinstance(one, int) for one in value.values()):
            found |= {f"{key}/{inner}": str(one) for inner, one in value.items()}
        else:
            found[str(key)] = str(sorted(value.items()) if isinstance(value, Mapping) else value)
    return found
