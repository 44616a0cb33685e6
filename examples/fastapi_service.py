"""A web service that sends each order to RocketMQ, and bills the orders in the background. Run: uvicorn fastapi_service:app"""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from pydantic import BaseModel

import trmq
import trmq.aio


class Order(BaseModel):
    id: int
    item: str


async def bill(message: trmq.Delivery) -> None:
    print("billed", Order.model_validate_json(message.body), flush=True)  # returning acks; after an exception the message comes back


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[dict[str, trmq.Producer]]:
    namesrv = os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    async with asyncio.TaskGroup() as tasks, trmq.aio.connect(namesrv) as mq, mq.producer(group="shop") as producer:
        await mq.admin.create_topic("orders")
        tasks.create_task(mq.serve("orders", bill, group="billing", from_where="first"))  # it ends when the client closes
        yield {"producer": producer}


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def place(order: Order, request: Request) -> dict[str, str]:
    producer: trmq.Producer = request.state.producer
    result = await producer.send("orders", order.model_dump_json(), keys=[f"order-{order.id}"])
    return {"message_id": result.message_id}
