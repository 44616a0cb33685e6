"""A new broker group stays out of the routes until it has the users of the group in awaitUsersOf.

Without those users, the new group would refuse the applications. They would find it even if it has none of their topics: through the
template for new topics, the topics for replies and traces, and each topic that is created meanwhile.

Each broker decides for itself, because a slave registers topics too.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress

import trio

from trmq.broker.base.turns import finished
from trmq.broker.services.access.users import Users, UserTable
from trmq.broker.services.cluster.cluster_lookup import ASK_S, cluster_info
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.config.fields import in_java
from trmq.errors import TrmqError
from trmq.runtime.signals import Signal
from trmq.wire.bodies import decode_table
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.names import is_system_topic

logger = logging.getLogger("trmq.broker")

AGAIN_S = 10.0
"""The time between two requests for the other group's users. That group tells nobody when it deletes a user."""
ANNOUNCED = "announceWritable"
"""A master in the routes makes its value of this key a setting of the group. A group with that setting is not new."""


async def await_users(round_: Round, *, task_status: trio.TaskStatus[None]) -> None:
    """Wait until this broker has the other group's users, or its group is in use. Then let it enter the routes.

    `task_status.started` is called after the first comparison. So a broker that lacks nothing has all topics in its first registration.
    """
    broker = round_.broker
    opened = round_.opened
    config = broker.config
    changed = Signal()
    if not broker.topics.is_withheld or _is_in_use(opened) or _has_all(broker.users, wanted := await _wanted(round_)):
        _enter_routes(broker)
        task_status.started()
        return
    logger.info(
        "broker group %s stays out of the routes, so it gets no clients, until it has the users of broker group %s (awaitUsersOf): "
        "`trmq cluster add` copies them",
        config.broker_name,
        config.await_users_of,
    )
    task_status.started()
    broker.users.on_put = changed.set
    while not _has_all(broker.users, wanted) and not _is_in_use(opened):
        with trio.move_on_after(ASK_S if wanted is None else AGAIN_S) as pause:
            await changed.wait()
        if pause.cancelled_caught and (answer := await _wanted(round_)) is not None:
            wanted = answer
    logger.info("broker group %s enters the routes, so clients can use it now", config.broker_name)
    _enter_routes(broker)


def _enter_routes(broker: BrokerProcess) -> None:
    """Announce the withheld topics. A master also notes that its group is not new (`ANNOUNCED`)."""
    if broker.topics.is_withheld:
        broker.topics.announce()
    if not broker.is_slave and not broker.updates.was_set(ANNOUNCED):
        broker.updates.set_for_group({ANNOUNCED: in_java(broker.config.announce_writable)})


def _is_in_use(opened: OpenStore) -> bool:
    """Whether the group has been in the routes, or has messages. Consumers must find such a group, whatever its users are."""
    if opened.broker.updates.was_set(ANNOUNCED):
        return True
    return any(not is_system_topic(topic) and any(ends.values()) for topic, ends in opened.store.indexes.ends_by_topic().items())


def _has_all(users: UserTable, wanted: set[str] | None) -> bool:
    """Whether this broker has all `wanted` users.

    `wanted` is None while the other group cannot be asked. Then any user shows that this group has been set up.
    """
    return bool(users.table) if wanted is None else wanted <= users.table.keys()


async def _wanted(round_: Round) -> set[str] | None:
    return None if (users := await older_users(round_)) is None else set(users.users)


async def older_users(round_: Round) -> Users | None:
    """The users of the group in awaitUsersOf. None if its master gives no usable answer."""
    body = await ask_older_group(round_, RequestCode.TRMQ_GET_USERS)
    with suppress(TrmqError):
        return None if body is None else await finished(decode_table(body, Users))
    return None


async def ask_older_group(round_: Round, code: int, fields: Mapping[str, str] | None = None) -> bytes | None:
    """Send a request to the master of the group in awaitUsersOf. Returns the answer's body, or None if there is no success.

    No slave is asked, because a slave with a new disk would know nothing.
    """
    broker = round_.broker
    found: bytes | None = None
    asked: set[str] = set()

    async def ask(name_server: str) -> None:
        nonlocal found
        info = await cluster_info(round_.remoting, name_server)
        group = None if info is None else info.broker_addr_table.get(broker.config.await_users_of)
        if group is None or (master := group.broker_addrs.get(0)) is None or master in asked:
            return
        asked.add(master)
        with suppress(TrmqError, OSError):
            answer = await round_.remoting.request(master, code, fields)
            if answer.code == ResponseCode.SUCCESS:
                found = bytes(answer.body)
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for name_server in broker.config.namesrv_addresses:
            nursery.start_soon(ask, name_server)
    return found
