"""A master keeps its group's entry in the name servers' roster up to date: after each registration, and when it stops."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeAlias

import trio

from trmq.broker.services.cluster.registration import Registration
from trmq.broker.serving.positions.divergence import note_lacking_messages
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import TrmqError
from trmq.message import WRITE
from trmq.runtime.signals import Signal
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.roster import DRAINED, ROSTER, TOPICS_MAX, RosterEntry

from .former_name import retire_former_name

logger = logging.getLogger("trmq.broker")

ASK_S = 3.0
STOP_S = 1.0
"""The time limit for each of the two last tasks of a stop: the search, and the writing of the entry."""
PAUSE_S = 0.05
"""The topics that are created within this time cost one entry."""
LOOK_S = 9.0
"""The shortest time between two searches for unfinished messages. It is just below the shortest period of the registrations."""

# How many queues a master's first search may open, and each later one. After a crash, only its files tell where a quiet queue ends.
OPENED_FIRST = 64
OPENED_LATER = 256

Search: TypeAlias = Callable[[int | None], Awaitable[bool | None]]
"""`find_unfinished` for this broker."""


async def beside_registration(round_: Round, search: Search, follow_names: Callable[[], Awaitable[None]]) -> None:
    """Run the tasks that accompany the registration: `follow_names`, and on a master those that keep the roster."""
    broker = round_.broker
    async with trio.open_nursery() as nursery:
        if not broker.is_slave:
            look_due = Signal()
            nursery.start_soon(_keep_entry, round_, look_due)
            nursery.start_soon(_keep_looking, broker.registration, search, look_due)
            nursery.start_soon(retire_former_name, broker.config, broker.registration, round_.remoting)
        await follow_names()


async def write_last_entry(round_: Round, search: Search) -> None:
    """Write the entry of a master that stops. Call this before the broker unregisters.

    Only this entry can say that the group is empty: after any other, a send may follow.
    """
    broker = round_.broker
    if not broker.is_slave and _name_servers(broker.registration):
        broker.registration.stop()  # a periodic entry must not follow the last one
        is_empty = False
        with trio.move_on_after(STOP_S):
            is_empty = await _look(broker.registration, search, len(round_.opened.store.indexes)) is False
        with trio.move_on_after(STOP_S):
            await _write_everywhere(round_, is_empty=is_empty)


async def _keep_entry(round_: Round, look_due: Signal) -> None:
    """Write the entry after each accepted registration, and ask for a search at most every `LOOK_S`. Never returns."""
    look_at = trio.current_time()
    while True:
        await round_.broker.registration.accepted.wait()
        if trio.current_time() >= look_at:
            look_at = trio.current_time() + LOOK_S
            look_due.set()
        await _write_everywhere(round_)
        await trio.sleep(PAUSE_S)


async def _keep_looking(registration: Registration, search: Search, due: Signal) -> None:
    """Search for unfinished messages each time that `due` is set. Never returns.

    A search may be long, so it has its own task, and the entry's topics do not wait for it. Once all queues were found finished, only those
    in use can change, so no further queue is opened.
    """
    opened_max = OPENED_FIRST
    while True:
        await due.wait()
        before = registration.has_unfinished
        await _look(registration, search, None if before is False else opened_max)
        opened_max = OPENED_LATER
        if registration.has_unfinished != before:
            registration.accepted.set()  # the entry is written again


def _name_servers(registration: Registration) -> list[str]:
    """The addresses of the name servers at which this broker is registered. None of them if it was replaced."""
    return [link.address for link in registration.links if link.registered and not registration.replaced]


async def _write_everywhere(round_: Round, *, is_empty: bool = False) -> None:
    async with trio.open_nursery() as nursery:
        for address in _name_servers(round_.broker.registration):
            nursery.start_soon(_write, round_, address, is_empty)


async def _write(round_: Round, address: str, is_empty: bool) -> None:
    """Bring the group's entry at one name server up to date, and remove the mark of a drain that is over.

    The stored entry is read first, because a name server may have lost its disk. A failure is mended after the next registration.
    """
    broker = round_.broker
    opened = round_.opened
    ask = partial(round_.remoting.request, address, timeout=ASK_S)
    place, mark = ({"namespace": namespace, "key": broker.config.broker_name} for namespace in (ROSTER, DRAINED))
    try:
        answer = await ask(RequestCode.GET_KV_CONFIG, place)
        if answer.code not in (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND):
            return
        stored = answer.ext.get("value")
        if stored is not None:
            # The entry may be the only sign of the group's messages, so it stays until `roles.empty_master` has judged it.
            if opened.origin.is_doubted_by(RosterEntry.decode(stored)):
                opened.origin.news.set()
                return
            _warn_of_missed_master(opened, RosterEntry.decode(stored))
        for text in _entry(opened, stored, is_empty).texts():
            if text == stored or (await ask(RequestCode.PUT_KV_CONFIG, place | {"value": text})).code == ResponseCode.SUCCESS:
                break
        is_marked = (await ask(RequestCode.GET_KV_CONFIG, mark)).code == ResponseCode.SUCCESS
        if is_marked and broker.config.broker_permission & WRITE:  # the group was opened after its drain
            await ask(RequestCode.DELETE_KV_CONFIG, mark)
    except (TrmqError, OSError) as error:
        logger.debug("the list of broker groups at name server %s is not updated: %s", address, error)


def _warn_of_missed_master(opened: OpenStore, stored: RosterEntry) -> None:
    """In a manual group, warn once if the stored entry is from a later master than this one.

    This master died, its slave was promoted and died too, and this one has started in its old role. Its store shows none of that.
    """
    broker = opened.broker
    registration = broker.registration
    if opened.failover is None and stored.state_version > broker.topics.version.state_version and not registration.missed_master:
        registration.missed_master = (
            f"another broker has been the master of {broker.config.broker_name} meanwhile, and this broker lacks the messages and changes "
            "of that time: repeat the purges and the changes of users, permissions, topics, consumer groups and settings that were made "
            "then"
        )
        logger.warning("%s", registration.missed_master)
        note_lacking_messages(opened)


def _entry(opened: OpenStore, stored: str | None, is_empty: bool) -> RosterEntry:
    """Build the group's entry. `stored` is the text that the name server has. With more than `TOPICS_MAX` topics, it lists none."""
    broker = opened.broker
    topics = None
    if len(broker.topics.table) <= TOPICS_MAX:
        announced = broker.topics.registration().topic_config_table
        topics = {name: config.write_queue_nums if config.perm & WRITE else 0 for name, config in announced.items()}
    unfinished = broker.registration.has_unfinished
    if unfinished is None and stored is not None:  # what the previous master has seen holds until this one knows better
        unfinished = RosterEntry.decode(stored).unfinished
    state_version = broker.topics.version.state_version if opened.failover is None else 0
    copies = 1 + opened.group_file.known.slaves if opened.failover is None and opened.origin.has_messages else 0
    return RosterEntry(
        cluster=broker.config.broker_cluster_name,
        topics=topics,
        unfinished=False if is_empty else unfinished or None,
        state_version=state_version,
        copies=copies,
        log=opened.identity.store_id if copies else "",
    )


async def _look(registration: Registration, search: Search, opened_max: int | None) -> bool | None:
    """Note and return whether there are unfinished messages. None if the search cannot tell."""
    if (found := await search(opened_max)) is not None:
        registration.has_unfinished = found
    return found
