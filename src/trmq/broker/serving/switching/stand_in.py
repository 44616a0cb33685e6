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

import trio

from trmq.broker.features.pop.journal import UNUSABLE_PAUSE_S
from trmq.broker.services.cluster.cluster_lookup import is_master
from trmq.broker.state.round import Round
from trmq.log.base.index_files import UNUSABLE

logger = logging.getLogger("trmq.broker")

ANSWER_S = 1.0
"""A master that takes longer counts as gone."""
AGAIN_S = 1.0
"""The slave refuses pops for this time before it asks the master again."""


def stands_in(round_: Round) -> bool:
    """Whether this slave serves pops, acks and related requests now.

    The first such request starts `_stand_in`, and waits for it in `Pops.check`.
    """
    if not _lacks_master(round_):
        return False
    pops = round_.opened.pops
    if not pops.stands_in and trio.current_time() >= pops.stood_in_at + AGAIN_S:
        pops.begin_as_slave(partial(_lacks_master, round_))
        round_.replication.linked.clear()
        round_.nursery.start_soon(_stand_in, round_)
    return pops.stands_in


def _lacks_master(round_: Round) -> bool:
    return round_.opened.failover is None and round_.broker.config.slave_read_enable and not round_.replication.link_is_up


async def _master_answers(round_: Round) -> bool:
    """Whether the last known master answers as a master.

    A missing link does not prove that it is gone. A slave also has no link while it starts, and while its master refuses it.
    """
    if (known := round_.broker.registration.master) is not None:
        with trio.move_on_after(ANSWER_S):
            return await is_master(round_.remoting, round_.broker.config, known[0])
    return False


async def _stand_in(round_: Round) -> None:
    """If the master is gone, read the journal and let the slave serve pops until it has a link again."""
    linked = round_.replication.linked
    try:
        if await _master_answers(round_):
            return
        try:
            await round_.opened.pops.load()
        except UNUSABLE as error:
            logger.error("this slave serves no pops, because it cannot read which messages are popped: %s", error)
            await trio.sleep(UNUSABLE_PAUSE_S)
            return
        logger.warning(
            "broker group %s has no master, so this slave serves pops; orderly consumer groups and dead letters wait for a master",
            round_.broker.config.broker_name,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(round_.opened.pops.expire)
            await linked.wait()
            nursery.cancel_scope.cancel()
    finally:
        round_.opened.pops.end_as_slave()
