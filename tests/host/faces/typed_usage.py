"""What type checkers must know about typed topics. `test_typed_and_traced.py` runs mypy on this file; nothing here is called."""

from dataclasses import dataclass
from typing import assert_type

import trmq
import trmq.aio
import trmq.sync


@dataclass
class Order:
    cents: int


async def handle(message: trmq.Delivery[Order]) -> None:
    assert_type(message.value, Order)


def of_asyncio(producer: trmq.aio.Producer) -> None:
    assert_type(producer, trmq.Producer)


async def untyped(message: trmq.Delivery) -> None: ...


async def with_async(namesrv: str) -> None:
    async with trmq.connect(namesrv) as mq, trmq.aio.connect(namesrv) as other:
        orders = assert_type(other.topic("orders", Order), trmq.Topic[Order])
        await orders.send("text")  # type: ignore[arg-type]
        await orders.serve(handle, group="g")
        await mq.topic("numbers", int).serve(handle, group="g")  # type: ignore[arg-type]
        await mq.serve("orders", untyped, group="g")
        either: trmq.Topic[Order | int] = mq.topic("either", Order | int)
        assert_type(either.decode(b"1"), Order | int)
        async with orders.consumer(group="g") as consumer:
            async for message in consumer:
                async with message as entered:
                    assert_type(entered.value, Order)


def without_async(namesrv: str) -> None:
    with trmq.sync.connect(namesrv) as mq, mq.topic("orders", list[Order]).consumer(group="g") as consumer:
        for message in consumer:
            assert_type(message.value, list[Order])
