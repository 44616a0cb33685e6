"""Members of an orderly group, who compete for the locks of some queues."""

from __future__ import annotations

from itertools import count

import trio

from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import LockBatchRequestBody, LockBatchResponseBody, WireQueue
from trmq.wire.codes import RequestCode, ResponseCode
from trmq_lab.clients import TOPIC
from trmq_lab.group_clients.clients import Clients
from trmq_lab.testbed.servers import Servers
from trmq_specs.history import QueuesLocked, QueuesUnlocked

ORDERLY = "in-order"
QUEUES = 4


class Members:
    def __init__(self, servers: Servers, clients: Clients) -> None:
        self._servers = servers
        self._clients = clients

    def _body(self, member: str, queue_id: int) -> bytes:
        queue = WireQueue(self._servers.name, queue_id, TOPIC)
        return encode_body(LockBatchRequestBody(consumer_group=ORDERLY, client_id=member, mq_set=[queue]))

    async def lock(self, node: str, member: str, queue_id: int) -> bool:
        answer = await self._clients.ask(node, RequestCode.LOCK_BATCH_MQ, None, self._body(member, queue_id))
        if answer is None or answer.code != ResponseCode.SUCCESS or not decode_body(answer.body, LockBatchResponseBody).lock_ok_mq_set:
            return False
        self._servers.events.append(QueuesLocked(member, node, ORDERLY, frozenset({(TOPIC, queue_id)}), trio.current_time()))
        return True

    async def unlock(self, node: str, member: str, queue_id: int) -> None:
        self._servers.events.append(QueuesUnlocked(member, node, ORDERLY, frozenset({(TOPIC, queue_id)}), trio.current_time()))
        await self._clients.ask(node, RequestCode.UNLOCK_BATCH_MQ, None, self._body(member, queue_id))

    async def keep_competing(self) -> None:
        """Two members want each queue. One that unlocks leaves the group, because its request may arrive at any later time."""
        servers = self._servers
        rng = self._servers.world.rng("members")
        names = (f"member-{number}" for number in count())
        rivals = [[next(names), next(names)] for _ in range(QUEUES)]
        while self._clients.sending:
            node = rng.choice(servers.masters() or servers.brokers)
            queue_id = rng.randrange(QUEUES)
            which = rng.randrange(2)
            if await self.lock(node, member := rivals[queue_id][which], queue_id) and rng.random() < 0.3:
                rivals[queue_id][which] = next(names)
                await self.unlock(node, member, queue_id)
            await trio.sleep(rng.choice((0.02, 0.1, 0.4)))
