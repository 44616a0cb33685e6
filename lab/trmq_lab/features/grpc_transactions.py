"""The story of `transactions` with gRPC producers. Their proxies are killed too."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

from trmq.errors import TrmqError
from trmq.grpc import schema as pb
from trmq_lab.features.play import Feature
from trmq_lab.features.transactions import CONFIG, TOPIC, WITHOUT_FAULTS, Shop, story
from trmq_lab.grpc_client import GrpcClient
from trmq_specs.features import transactions


class GrpcShop(Shop):
    async def start_producer(self, name: str) -> None:
        client = await self._run.connect_grpc(f"grpc-{name}", TOPIC)
        self._run.nursery.start_soon(self._take_checks, client)
        self._run.nursery.start_soon(self._keep_sending, client)

    async def _take_checks(self, client: GrpcClient) -> None:
        while True:
            with suppress(TrmqError):
                stream = await client.telemetry(pb.Settings(publishing=pb.Publishing(topics=[pb.Resource(name=TOPIC)])))
                while (command := await stream.read(pb.TelemetryCommand)) is not None:
                    if command.HasField("recover_orphaned_transaction_command"):
                        self._run.nursery.start_soon(self._answer, client, command.recover_orphaned_transaction_command)
            await trio.sleep(1)

    async def _answer(self, client: GrpcClient, check: pb.RecoverOrphanedTransactionCommand) -> None:
        if (outcome := await self.outcome_of(check.message.body)) is not None:
            with suppress(TrmqError):
                await client.end(TOPIC, check.message.system_properties.message_id, check.transaction_id, commit=outcome, source=2)

    async def _keep_sending(self, client: GrpcClient) -> None:
        while self._run.striking:
            self._run.nursery.start_soon(self._send, client, f"t{next(self._numbers)}")
            await self._run.pace(self._run.rng.choice((0.01, 0.2, 0.8)))

    async def _send(self, client: GrpcClient, id: str) -> None:
        self.outcomes[id] = None
        with suppress(TrmqError):
            sent = await client.send(TOPIC, id.encode(), message_type=pb.MessageType.TRANSACTION)
            committed = await self._work(id, 0)
            if self._run.rng.random() >= 0.25:
                await client.end(TOPIC, sent.message_id, sent.transaction_id, commit=committed)
        self.outcomes[id] = bool(self.outcomes[id])


UNUSED = ("P-TXN-4", *WITHOUT_FAULTS)
"""gRPC has no delay that begins with the commit."""
FEATURE = Feature(partial(story, kind=GrpcShop), transactions, CONFIG, unused=UNUSED, excludes=("transactions",), movable=True)
