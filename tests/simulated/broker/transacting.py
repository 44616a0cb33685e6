"""The requests of a transaction, over a bare connection."""

from __future__ import annotations

from typing import Any

from simulated.broker.harness import BrokerRig, Client
from trmq.common.record import decode_records
from trmq.message import StoredMessage
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers.send import EndTransaction

COMMIT, ROLLBACK = 8, 12


async def producer(lab: BrokerRig, name: str = "client") -> Client:
    client = await lab.client(name)
    await client.heartbeat("", producer="p")
    return client


async def begin(client: Client, key: str = "K", **properties: str) -> Command:
    return await client.send("T", key.encode(), {"TRAN_MSG": "true", "PGROUP": "p", "UNIQ_KEY": key, **properties}, queue_id=1, sys_flag=4)


async def end(client: Client, sent: Command, outcome: int = COMMIT, **changes: Any) -> Command:
    """`sent` is the answer to a half message, or a check."""
    ext = sent.ext
    offset, phy = ext.get("tranStateTableOffset") or ext["queueOffset"], int((ext.get("offsetMsgId") or ext["msgId"])[-16:], 16)
    fields = {"tran_state_table_offset": int(offset), "commit_log_offset": phy, "msg_id": ext["transactionId"], "topic": "T"}
    return await client.ask(
        RequestCode.END_TRANSACTION, EndTransaction(**({"producer_group": "p", "commit_or_rollback": outcome} | fields | changes))
    )


def stored(lab: BrokerRig, topic: str = "T") -> list[StoredMessage]:
    pull = lab.broker.store.pull(topic, int(topic == "T"), 0, 1000, 1 << 20)
    return [message for part in pull.slices for message in decode_records(part)]


def bodies(lab: BrokerRig, topic: str = "T") -> list[bytes]:
    return [message.body for message in stored(lab, topic)]
