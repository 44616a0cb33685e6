"""The id that a controller gives to a store, kept in Apache's files.

    brokerIdentity-temp    cluster#name#id#code    written before the id is claimed, so that a repeated claim has the same code
    brokerIdentity         cluster#name#id

Source: ref:ha#5.2; `BrokerMetadata`, `TempBrokerMetadata`.
"""

from __future__ import annotations

import logging

from trmq.common.remedies import forget
from trmq.config import BrokerConfig
from trmq.errors import StoreMismatch
from trmq.host import Disk
from trmq.route.controller_client import ControllerClient
from trmq.runtime.durable_file import read_file, remove_file, replace_file
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.controller import ApplyBrokerId, GetNextBrokerId, GetNextBrokerIdResponse

logger = logging.getLogger("trmq.replica")

PATH = "brokerIdentity"
CLAIM_PATH = "brokerIdentity-temp"


def saved_id(disk: Disk, config: BrokerConfig) -> int | None:
    """Raises `StoreMismatch` if the store belongs to another group."""
    found = _read(disk, PATH, config)
    return None if found is None else found[0]


async def forget_id(disk: Disk) -> None:
    """The store was emptied, but for its id. The SyncStateSet may have that id, so this broker would be elected without a log."""
    if await remove_file(disk, PATH):
        logger.warning("the data directory contains nothing but %s, so this broker asks the controller for its id again", PATH)


async def claim_id(disk: Disk, config: BrokerConfig, controller: ControllerClient, code: str) -> int:
    """Get an id from the controller, and save it. `code` is `address;unique text`. Raises `TrmqError`: then call it again."""
    group = config.broker_cluster_name, config.broker_name
    claim = _read(disk, CLAIM_PATH, config)
    while True:
        if claim is None:
            answer = await controller.ask(RequestCode.CONTROLLER_GET_NEXT_BROKER_ID, GetNextBrokerId(*group, code.partition(";")[0]))
            claim = answer.header(GetNextBrokerIdResponse).next_broker_id, code
            await replace_file(disk, CLAIM_PATH, "#".join((*group, str(claim[0]), code)).encode())
        taken = (ResponseCode.CONTROLLER_BROKER_ID_INVALID,)
        if not (await controller.ask(RequestCode.CONTROLLER_APPLY_BROKER_ID, ApplyBrokerId(*group, *claim), also=taken)).code:
            break
        claim = None  # another broker was faster
    await replace_file(disk, PATH, "#".join((*group, str(claim[0]))).encode())
    disk.remove(CLAIM_PATH)
    return claim[0]


def _read(disk: Disk, path: str, config: BrokerConfig) -> tuple[int, str] | None:
    """Read the broker id and its code from a file. None if that is missing or empty.

    Raises `StoreMismatch` if the file has no valid id of this broker group.
    """
    content = read_file(disk, path)
    if not content:
        return None
    cluster, name, number, code, *_ = *content.decode(errors="replace").strip().split("#"), "", "", ""
    remedy = f"correct brokerClusterName and brokerName, or {forget(PATH)} to get a new id"
    if (cluster, name) != (config.broker_cluster_name, config.broker_name) or not (number.isascii() and number.isdigit() and int(number)):
        raise StoreMismatch(
            f"{path} in the data directory contains {content[:100]!r}, which is not an id in broker group {config.broker_name}: {remedy}"
        )
    return int(number), code
