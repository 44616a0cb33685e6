"""Admin requests about the broker: configuration, copies of its tables, cleaning, and statistics.

UPDATE_BROKER_CONFIG changes only the keys in `UPDATABLE`. `config/updates.py` explains how long a change lasts.

Source: ref:protocol#11.6; `AdminBrokerProcessor`.
"""

from __future__ import annotations

import attrs

from trmq.broker.base.turns import joined_in_steps
from trmq.broker.base.version import next_version
from trmq.broker.state import BrokerState
from trmq.broker.tables.offsets import MAX_PHY, WITH_RESETS
from trmq.config import changed, noted, properties_text, updates
from trmq.errors import ConfigError, RemoteProtocolError
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.report import BrokerStatsData, BrokerStatsItem
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.admin import GetBrokerConfigResponse, ViewBrokerStatsData

from .static_topic import drop_expired_parts

UPDATABLE = frozenset(
    {
        "namesrvAddr",
        "brokerPermission",
        "autoCreateTopicEnable",
        "autoCreateSubscriptionGroup",
        "notifyConsumerIdsChangedEnable",
        "enablePropertyFilter",
        "strictSubscriptions",
        "slaveReadEnable",
        "longPollingEnable",
        "shortPollingTimeMills",
        "holdMsMax",
        "maxTransferBytesOnMessageInMemory",
        "maxTransferCountOnMessageInMemory",
        "defaultQueryMaxNum",
        "maxMsgsNumBatch",
        "flushConsumerOffsetInterval",
        "flushDelayOffsetInterval",
        "timerMaxDelaySec",
        "timerPendingMax",
        "recallMessageEnable",
        "transactionTimeOut",
        "transactionCheckInterval",
        "transactionCheckMax",
        "rejectTransactionMessage",
        "fileReservedTime",
        "deleteWhen",
        "diskMaxUsedSpaceRatio",
        "diskSpaceCleanForciblyRatio",
        "diskSpaceWarningLevelRatio",
        "cleanFileForciblyEnable",
        "cleanResourceInterval",
    }
)
"""Keys that take effect at once in a running broker."""
CORES = "clientCallbackExecutorThreads=1\n"
"""`mqadmin exportMetrics` reports this key as the number of cores that the broker uses."""


def get_config(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    voters = broker.failover and broker.failover.voters
    config = attrs.evolve(broker.config, dleger_peers=voters) if voters else broker.config
    version, text = encode_body(broker.config_version).decode(), properties_text(config) + CORES
    return encode_response(command, ResponseCode.SUCCESS, GetBrokerConfigResponse(version), body=text.encode())


def update_config(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    """Apply `key=value` lines: all of them or, if one is refused, none."""
    try:
        text = command.body.decode()
    except UnicodeDecodeError:
        raise RemoteProtocolError("the configuration must be key=value lines in UTF-8", ResponseCode.INVALID_PARAMETER) from None
    try:
        config, done = changed(broker.config, text, "admin command")
    except ConfigError as error:
        raise RemoteProtocolError(str(error), ResponseCode.NO_PERMISSION) from None
    fixed = [key for key in done if key not in UPDATABLE]
    if fixed:
        raise RemoteProtocolError(
            f"{', '.join(fixed)} cannot change while the broker runs; change it in the file and restart", ResponseCode.NO_PERMISSION
        )
    lists = {config.namesrv_addr, broker.config.namesrv_addr}
    if len(lists) > 1 and ("" in lists or broker.registration.with_own_name_server):
        remark = "a running broker cannot get its first name server, lose its last, or leave its own: set namesrvAddr and restart"
        raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)
    if config != broker.config:
        broker.reconfigure(config)
        broker.config_version = next_version(broker.config_version, broker.now_ms())
    broker.config_updates = noted(broker.config_updates, broker.configured, done)
    broker.metadata.mark(updates.PATH)

    async def answer() -> bytes:
        await broker.metadata.saved()
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(answer)


def all_consumer_offsets(broker: BrokerState, conn: Connection, command: Command) -> HandlerSteps:
    for_slave = WITH_RESETS in command.ext
    text = yield from joined_in_steps(broker.offsets.pieces(complete=for_slave, quoted_keys=for_slave))
    return encode_response(command, ResponseCode.SUCCESS, {MAX_PHY: str(broker.store.max_phy)}, body=text)


def all_delay_offsets(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    return encode_response(command, ResponseCode.SUCCESS, {MAX_PHY: str(broker.store.max_phy)}, body=broker.delay.text())


def stats_data(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    """One counted item over a minute, an hour, a day."""
    header = command.header(ViewBrokerStatsData)
    found = broker.stats.windows(header.stats_name, header.stats_key)
    if found is None:
        raise RemoteProtocolError(f"The stats <{header.stats_name}> <{header.stats_key}> not exist", ResponseCode.SYSTEM_ERROR)
    minute, hour, day = (BrokerStatsItem(one.sum, one.tps, one.average) for one in found)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(BrokerStatsData(minute, hour, day)))


def clean_consume_queues(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    """Raise the queues' minimums to the log's beginning and remove the files below. Static topics forget their expired parts."""

    async def clean() -> bytes:
        await broker.store_service.cleaner.follow_min()
        if not broker.is_slave:
            await drop_expired_parts(broker)
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(clean)


def delete_expired_log(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    """Delete the segments older than fileReservedTime now, without waiting for deleteWhen."""

    async def delete() -> bytes:
        await broker.store_service.cleaner.expire(any_hour=True)
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(delete)
