"""Lets a consumer wait for its cluster, so that a service can start before its brokers.

One warning names the missing part. An unknown host name is waited for too, because a container's name exists only while it runs. Errors
that waiting cannot fix are raised: a broker's address in place of a name server's, or a topic that no broker will create.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable

import trio

from trmq.errors import ConnectionLost, RemoteRefused, RouteNotFound
from trmq.wire import fastjson
from trmq.wire.codes import RequestCode

from .broker_groups import retire_hint, without_master
from .instance import Instance
from .unsupported import OnlyApacheProxy

logger = logging.getLogger("trmq.client")

AGAIN = 1.0
"""Seconds between tries. A client is not notified when a name server or broker starts."""
NEW_TOPIC_S = 2.0
"""A consumer warns of a missing topic only after this time. A send that creates a topic is answered before the name servers know it."""
NO_BROKER = "no broker is registered at the name server"


async def first_routes(instance: Instance, topics: Iterable[str], group: str) -> None:
    """Return when the routes of `topics` are known. Raises `RouteNotFound`, `ConfigError`; `ConnectionLost` when the client is closed."""
    told = False
    for topic in topics:
        while True:
            try:
                await instance.route(topic, create=True)
                break
            except ConnectionLost as error:
                if instance.remoting.closed or instance.table.closed:
                    raise
                missing = str(error)
            except RouteNotFound:
                if not (missing := await absent_brokers(instance, topic)):
                    raise
            if not told:
                told = True
                logger.warning("the consumer of group %s waits for its cluster: %s", group, missing)
            await trio.sleep(AGAIN)
    if told:
        logger.info("the cluster of group %s is available", group)


async def absent_brokers(instance: Instance, topic: str) -> str:
    """Why a topic without a route may still appear when a broker starts. Empty if there is no such reason."""
    try:
        answer = await instance.name_servers.ask(RequestCode.GET_BROKER_CLUSTER_INFO)
        if not fastjson.loads(answer.body).get("brokerAddrTable"):
            return NO_BROKER
        roster = await instance.name_servers.recent_roster()
        if down := sorted(roster.homes(topic).intersection(roster.masterless())):
            return only_at(down, topic)
        await instance.table.refresh(topic)
    except ConnectionLost:
        return NO_BROKER
    except (RouteNotFound, RemoteRefused, OnlyApacheProxy):  # a name server may refuse to show its roster
        return ""
    return f"a broker with topic {topic} has only just registered"


def only_at(down: Collection[str], topic: str) -> str:
    """The text for a topic that only the broker groups in `down` have, with the remedy."""
    return f"{without_master(down)}, and no other has topic {topic}: start it{retire_hint(down)}"
