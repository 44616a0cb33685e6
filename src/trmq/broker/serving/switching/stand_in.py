"""A slave *stands in* for the master of a manual group: it serves pops until it has a link to a master again.

    a request finds no link ─▶ the last master does not answer ─▶ the journal is read ─▶ leases in memory ─▶ a link ─▶ forgotten

Of the slave's work only the consumer offsets last. They are its commits, so it hands them back to the master (`SlaveCommits`), or keeps
them at its promotion. An offset is the group's lowest unfinished message, so no message is lost. What needs more waits for a master:

* Orderly pops and lite topics. Two brokers cannot share the lock of a queue.
* Dead letters. A message without attempts left keeps its lease, and with it the offset.

An elected group has its next master soon, so its slaves refuse pops. Upholds P-POP-6.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Protocol

import trio

from trmq.broker.features.pop.journal import UNUSABLE_PAUSE_S
from trmq.broker.features.pop.service import Pops
from trmq.broker.services.cluster.cluster_lookup import is_master
from trmq.broker.services.cluster.registration import Registration
from trmq.broker.services.cluster.replication import Replication
from trmq.config import BrokerConfig
from trmq.log.base.index_files import UNUSABLE
from trmq.remoting import RemotingClient
from trmq.replica.standing.assignment import Failover

logger = logging.getLogger("trmq.broker")

ANSWER_S = 1.0
"""A master that takes longer counts as gone."""
AGAIN_S = 1.0
"""The slave refuses pops for this time before it asks the master again."""


class StandIn(Protocol):
    """What a slave uses to notice that its master is gone, and to serve pops."""

    config: BrokerConfig
    failover: Failover | None
    nursery: trio.Nursery
    pops: Pops
    registration: Registration
    remoting: RemotingClient
    replication: Replication


def stands_in(broker: StandIn) -> bool:
    """Whether this slave serves pops, acks and related requests now.

    The first such request starts `_stand_in`, and waits for it in `Pops.check`.
    """
    if not _lacks_master(broker):
        return False
    pops = broker.pops
    if not pops.stands_in and trio.current_time() >= pops.stood_in_at + AGAIN_S:
        pops.begin_as_slave(partial(_lacks_master, broker))
        broker.replication.linked.clear()
        broker.nursery.start_soon(_stand_in, broker)
    return pops.stands_in


def _lacks_master(broker: StandIn) -> bool:
    return broker.failover is None and broker.config.slave_read_enable and not broker.replication.link_is_up


async def _master_answers(broker: StandIn) -> bool:
    """Whether the last known master answers as a master.

    A missing link does not prove that it is gone. A slave also has no link while it starts, and while its master refuses it.
    """
    if (known := broker.registration.master) is not None:
        with trio.move_on_after(ANSWER_S):
            return await is_master(broker.remoting, broker.config, known[0])
    return False


async def _stand_in(broker: StandIn) -> None:
    """If the master is gone, read the journal and let the slave serve pops until it has a link again."""
    linked = broker.replication.linked
    try:
        if await _master_answers(broker):
            return
        try:
            await broker.pops.load()
        except UNUSABLE as error:
            logger.error("this slave serves no pops, because it cannot read which messages are popped: %s", error)
            await trio.sleep(UNUSABLE_PAUSE_S)
            return
        logger.warning(
            "broker %s has no master, so this slave serves pops; orderly groups and dead letters wait", broker.config.broker_name
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(broker.pops.expire)
            await linked.wait()
            nursery.cancel_scope.cancel()
    finally:
        broker.pops.end_as_slave()
