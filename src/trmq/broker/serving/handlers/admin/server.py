"""Admin requests about the broker: configuration, copies of its tables, cleaning, and statistics.

UPDATE_BROKER_CONFIG changes only the keys in `UPDATABLE`. The master changes those in `GROUP_KEYS` for its group, so a slave passes them
on. `config/updates.py` explains how long a change lasts. `announced.py` handles the keys of the broker's address.

Source: ref:protocol#11.6; `AdminBrokerProcessor`.
"""

from __future__ import annotations

import logging
from functools import partial

import attrs

from trmq.broker.base.turns import joined_in_steps
from trmq.broker.serving.handlers.jobs import after
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables.offsets import HAS_CHANGES_BELOW, MAX_PHY, WITH_RESETS
from trmq.broker.tables.updates import as_words
from trmq.common import client_times
from trmq.config import changed, properties_text
from trmq.config.properties import format_properties
from trmq.config.updates import ADDRESS_KEYS, GROUP_KEYS, PATH, UPDATABLE
from trmq.errors import ConfigError, ConnectionLost, RemoteProtocolError, RequestTimeout
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.access import REPLICATED
from trmq.wire.bodies.report import BrokerStatsData, BrokerStatsItem
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.admin import GetBrokerConfigResponse, ViewBrokerStatsData
from trmq.wire.retention import GetSubscribers

from .announced import announce, announced
from .replicated import ON_BEHALF_OF, check_first_caller, request_to_master
from .static_topic import drop_expired_parts
from .subscription import list_subscribers

logger = logging.getLogger("trmq.broker")

SLAVES_S = client_times.TIMEOUT_S / 3
"""How long a setting waits for the slaves. One of an earlier release does not confirm it, and clients give this request only 3 s."""
ONLY_THIS_SLAVE = (
    "the broker group has no master, so only this slave has the change: repeat the change if another broker becomes the master"
)
CORES = "clientCallbackExecutorThreads=1\n"
"""`mqadmin exportMetrics` reports this key as the number of cores that the broker uses."""


def get_config(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the configuration as `key=value` lines. Under Raft, the list of peers shows the present voters."""
    broker = round_.broker
    opened = round_.opened
    voters = opened.failover and opened.failover.voters
    config = attrs.evolve(broker.config, dleger_peers=voters) if voters else broker.config
    if not config.listen_port:  # a tool behind the proxy recognises the broker by the port that it has got
        config = attrs.evolve(config, listen_port=broker.address[1])
    version = encode_body(broker.config_version).decode()
    text = properties_text(config) + CORES
    return encode_response(command, ResponseCode.SUCCESS, GetBrokerConfigResponse(version), body=text.encode())


def update_config(round_: Round, conn: Connection, command: Command) -> Answer:
    """Apply `key=value` lines: all of them or, if one is refused, none."""
    broker = round_.broker
    values = _checked_values(broker, command)
    check_first_caller(broker, conn, command)
    if ADDRESS_KEYS.isdisjoint(values):
        return _update(round_, conn, command, values)
    # The request changes the address that the broker announces. The answer waits for the name servers, so that routes have the new one.
    announce(round_, values)
    others = _update(round_, conn, command, {key: value for key, value in values.items() if key not in ADDRESS_KEYS})

    async def answer() -> bytes | None:
        await announced(broker.registration)
        return await others.run()

    return Job(answer)


def _update(round_: Round, conn: Connection, command: Command, values: dict[str, str]) -> Job:
    """Apply checked values, and return the job that answers.

    The `shared` keys belong to the whole broker group, so a slave calls `_pass_on` for them. The `own` keys belong to this broker alone.
    """
    broker = round_.broker
    shared = {key: value for key, value in values.items() if key in GROUP_KEYS}
    own = {key: value for key, value in values.items() if key not in shared}
    if not shared:
        return _set_own(broker, command, own)
    if broker.is_slave:
        return _pass_on(round_, conn, command, shared, own)
    if newer := round_.replication.newer:
        remark = f"nothing was changed, because this broker was replaced: ask the master of {broker.config.broker_name} at {newer}"
        raise RemoteProtocolError(remark, ResponseCode.SERVICE_NOT_AVAILABLE)
    broker.updates.set_for_group(shared)
    broker.updates.set_own(own)

    async def answer() -> bytes:
        if (warning := (await round_.changes.confirmed(PATH, SLAVES_S)).warning) is not None:
            logger.warning("%s: %s", as_words(shared), warning)
        return encode_response(command, ResponseCode.SUCCESS, {REPLICATED: "true"}, remark=warning)

    return Job(answer)


def _checked_values(broker: BrokerProcess, command: Command) -> dict[str, str]:
    """Parse the request's body, and return its values by key. Raises `RemoteProtocolError` if a key or a value is refused."""
    try:
        text = command.body.decode()
    except UnicodeDecodeError:
        raise RemoteProtocolError("the configuration must be key=value lines in UTF-8", ResponseCode.INVALID_PARAMETER) from None
    try:
        config, done = changed(broker.config, text, "admin command")
    except ConfigError as error:
        raise RemoteProtocolError(str(error), ResponseCode.NO_PERMISSION) from None
    fixed = [key for key in done if key not in UPDATABLE | ADDRESS_KEYS]
    if fixed:
        raise RemoteProtocolError(
            f"{', '.join(fixed)} cannot change while the broker runs; change it in the file and restart", ResponseCode.NO_PERMISSION
        )
    lists = {config.namesrv_addr, broker.config.namesrv_addr}
    if len(lists) > 1 and ("" in lists or broker.registration.with_own_name_server):
        remark = (
            "namesrvAddr is not changed, because a running broker cannot get its first name server, lose its last name server, or leave "
            "the name server of its own process: set namesrvAddr in the configuration, and restart the broker"
        )
        raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)
    return done


def _set_own(broker: BrokerProcess, command: Command, values: dict[str, str], warning: str | None = None) -> Job:
    """Set values for this broker alone, and return the job that answers when they are saved."""
    broker.updates.set_own(values)
    return after(broker.metadata.saved, encode_response(command, ResponseCode.SUCCESS, remark=warning))


def _pass_on(round_: Round, conn: Connection, command: Command, shared: dict[str, str], own: dict[str, str]) -> Job:
    """At a slave: ask the master to set the `shared` values, and then set the `own` values here.

    Without a master, a slave of a manual group sets the shared values provisionally. A slave of an elected group refuses: the next master
    comes soon, and its settings would undo the change.
    """
    broker = round_.broker
    master = round_.replication.followed
    # A manual master may stay away for long, and the operator may need a setting meanwhile, such as slaveReadEnable.
    if master is None and not broker.config.elects and ON_BEHALF_OF not in command.ext:
        broker.updates.set_provisionally(shared)
        return _set_own(broker, command, own, ONLY_THIS_SLAVE)
    # A request is passed on only once. During a failover, two brokers may take each other for the master.
    if master is None or ON_BEHALF_OF in command.ext:
        remark = (
            f"nothing was changed: {', '.join(shared)} is a setting of the whole broker group {broker.config.broker_name}, and the slave "
            f"at {broker.public_address} follows no master now; repeat the request when the group has a master"
        )
        raise RemoteProtocolError(remark, ResponseCode.SERVICE_NOT_AVAILABLE)
    if master.token is None:  # Apache's master gives no token, and shares no settings
        return _set_own(broker, command, shared | own)
    request = request_to_master(
        round_, master=master.name, conn=conn, command=command, fields={}, body=format_properties(shared.items()).encode()
    )

    async def ask() -> bytes | None:
        try:
            answer = await request()
        except (ConnectionLost, RequestTimeout) as error:
            remark = f"the master at {master.name} may not have made the change: {error}; repeat the request"
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR) from None
        if answer.code != ResponseCode.SUCCESS:
            return encode_response(command, answer.code, remark=answer.remark)
        if REPLICATED not in answer.ext:  # a master of an earlier release has changed only itself
            return await _set_own(broker, command, shared | own).run()
        if own:
            await _set_own(broker, command, own).run()
        return encode_response(command, ResponseCode.SUCCESS, {REPLICATED: "true"}, remark=answer.remark)

    return Job(ask)


def all_consumer_offsets(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the table of consumer offsets, and with the log's end. A trmq slave also gets trmq's own fields, such as resets."""
    opened = round_.opened
    if (asked := command.header(GetSubscribers)).trmq_page is not None:
        return Job(partial(list_subscribers, round_, command, asked.trmq_known_digest, asked.trmq_page))
    for_slave = WITH_RESETS in command.ext
    start = {HAS_CHANGES_BELOW: str(round_.changes.applied_below(opened.store.max_phy))} if for_slave else {}
    text = yield from joined_in_steps(round_.broker.offsets.pieces("slave" if for_slave else "apache"))
    return encode_response(command, ResponseCode.SUCCESS, start | {MAX_PHY: str(opened.store.max_phy)}, body=text)


def all_delay_offsets(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with how far the messages of each delay level are delivered, and with the log's end."""
    return encode_response(command, ResponseCode.SUCCESS, {MAX_PHY: str(round_.opened.store.max_phy)}, body=round_.opened.delay.text())


def stats_data(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with one statistic's sum, rate and average, over a minute, an hour and a day."""
    header = command.header(ViewBrokerStatsData)
    found = round_.broker.stats.windows(header.stats_name, header.stats_key)
    if found is None:
        raise RemoteProtocolError(f"The stats <{header.stats_name}> <{header.stats_key}> not exist", ResponseCode.SYSTEM_ERROR)
    minute, hour, day = (BrokerStatsItem(one.sum, one.tps, one.average) for one in found)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(BrokerStatsData(minute, hour, day)))


def clean_consume_queues(round_: Round, conn: Connection, command: Command) -> Answer:
    """Raise the queues' minimums to the log's beginning and remove the files below. Static topics forget their expired parts."""

    async def clean() -> bytes:
        await round_.opened.store_service.cleaner.follow_min()
        if not round_.broker.config.is_slave:
            await drop_expired_parts(round_)
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(clean)


def delete_expired_log(round_: Round, conn: Connection, command: Command) -> Answer:
    """Delete the segments older than fileReservedTime now, without waiting for deleteWhen."""
    return after(partial(round_.opened.store_service.cleaner.expire, any_hour=True), encode_response(command, ResponseCode.SUCCESS))
