"""A manual master with an empty store serves nobody while another broker may have its group's messages.

It would hide them from the consumers, and begin a second log. So it waits without a registration, and clients turn to the slave.

    who                                              the master waits
    a running broker of the group has messages       until that has stopped, or is empty
    the roster says that slaves have had messages    until as many slaves run and are empty, or the group is retired
    the roster says that only the master had them    not at all; it only doubts the offsets of consumers

It asks before it registers. A slave or a name server may speak up later, so it can still stop while it has no message. With messages,
it stops only within `LATE_S`, and only if no slave has followed it: the messages of such a slave are its own. A stop is saved, so
that a restart does not end the wait.
"""

from __future__ import annotations

import logging
import shlex
from contextlib import suppress
from math import inf

import trio

from trmq.broker.membership.joining.member_client import member_client
from trmq.broker.services.cluster.cluster_lookup import ASK_S, runtime_of, slaves_registered
from trmq.broker.services.cluster.log_origin import HAS_MESSAGES
from trmq.broker.serving.positions.divergence import note_lost_store
from trmq.broker.serving.server.waiting_port import refuse_while_waiting
from trmq.broker.state.open_store import OpenStore
from trmq.errors import TrmqError
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode
from trmq.wire.roster import ROSTER, RosterEntry

logger = logging.getLogger("trmq.broker")

RETRY_S = 1.0
"""The pause between two looks at the group. No event tells that a slave has gone, or that the group was retired."""
LATE_S = 60.0
"""After this time, a master that has stored messages is not stopped any more. A stray slave must not stop a working group."""


def begins_empty(opened: OpenStore) -> bool:
    """Whether this is a manual master whose store has never had a slave, and no message but those of a master that was then stopped.

    A promotion and a restore are the operator's word.
    """
    identity = opened.identity
    known = opened.group_file.known
    has_begun = opened.origin.has_messages and known.stopped_for is None
    is_chosen = identity.succeeds_another_master or identity.is_restored
    return not (opened.broker.is_slave or is_chosen or known.slaves or has_begun)


def has_own_log(opened: OpenStore) -> bool:
    """Whether a master that has begun empty can no longer be stopped. A slave that has messages then has them from this master."""
    origin = opened.origin
    return origin.has_messages and (trio.current_time() >= origin.late_at or opened.group_file.known.slaves > 0)


async def wait_for_own_log(opened: OpenStore) -> None:
    """Return when this master may begin its group's log. Meanwhile its port refuses each request with the reason."""
    broker = opened.broker
    cause = ""
    is_waiting = trio.Event()

    async def refuse() -> None:
        await is_waiting.wait()
        await refuse_while_waiting(broker, lambda: cause)

    async with member_client(broker, refuse) as client:
        while found := await _why_wait(opened, client):
            if found != cause:
                logger.error("%s", found)
            cause = found
            is_waiting.set()
            await trio.sleep(RETRY_S)
    if cause:
        logger.warning("no other broker of %s has messages any more, so this master begins a new log", broker.config.broker_name)


async def watch_for_other_log(opened: OpenStore, client: RemotingClient) -> None:
    """For a master that serves: end its round if a slave or a name server speaks up. Returns when it is too late for that."""
    origin = opened.origin
    origin.late_at = trio.current_time() + LATE_S
    while origin.is_in_question:
        with trio.move_on_at(origin.late_at if trio.current_time() < origin.late_at else inf):
            await origin.news.wait()
        must_wait = not has_own_log(opened) and await _why_wait(opened, client)
        # Its own slave may have copied its first message during those questions.
        if has_own_log(opened):
            origin.is_in_question = False
            origin.suspects.clear()
        elif must_wait:
            origin.late_at = inf
            opened.group_file.note_stopped(tuple(origin.suspects))
            await opened.group_file.save()
            await opened.broker.registration.unregister()
            opened.broker.rounds.restart_role()
            return
        origin.cleared.notify_all()
        opened.broker.registration.accepted.set()  # the roster's entry may be written now


async def _why_wait(opened: OpenStore, client: RemotingClient) -> str:
    """Ask the name servers and the slaves. Returns the sentence for the operator, or "" if this master may serve."""
    config = opened.broker.config
    origin = opened.origin
    entries: list[RosterEntry] = []
    addresses = set(origin.suspects)
    runtimes: dict[str, dict[str, str]] = {}

    async def ask_name_server(address: str) -> None:
        with suppress(TrmqError, OSError):
            place = {"namespace": ROSTER, "key": config.broker_name}
            answer = await client.request(address, RequestCode.GET_KV_CONFIG, place, timeout=ASK_S)
            entries.append(RosterEntry.decode(answer.ext.get("value", "{}")))
            addresses.update((await slaves_registered(client, config, [address]) or {}).values())

    async def ask_slave(address: str) -> None:
        runtimes[address] = await runtime_of(client, address)

    async with trio.open_nursery() as nursery:
        for address in config.namesrv_addresses:
            nursery.start_soon(ask_name_server, address)
    async with trio.open_nursery() as nursery:
        for address in sorted(addresses):
            nursery.start_soon(ask_slave, address)
    foreign = [entry for entry in entries if origin.is_doubted_by(entry) and entry.cluster == config.broker_cluster_name]
    holders = sorted(address for address, runtime in runtimes.items() if _has_messages(runtime))
    origin.suspects = {address: None for address in origin.suspects if address in holders}
    if holders:
        return _sentence(config.broker_name, f"the broker at {holders[0]} has messages of that group", holders[0])
    if any(entry.copies - 1 > sum(map(bool, runtimes.values())) for entry in foreign):
        return _sentence(config.broker_name, "a name server knows that a slave, which does not run now, has messages of that group", "")
    if foreign:
        note_lost_store(opened)
    origin.harmless_logs.update(entry.log for entry in entries)
    return ""


def _has_messages(runtime: dict[str, str]) -> bool:
    """Apache's brokers and earlier releases tell only the end of their log."""
    return runtime[HAS_MESSAGES] == "true" if HAS_MESSAGES in runtime else runtime.get("commitLogMaxOffset", "0") != "0"


def _sentence(name: str, evidence: str, slave: str) -> str:
    promote = f"`trmq ha promote {shlex.quote(slave)}`" if slave else "start it, and run `trmq ha promote`"
    return (
        f"the master of {name} has begun with an empty data directory, but {evidence}, so the master waits, and takes no message: stop it, "
        f"and mount its volume; or promote the slave ({promote}), and start the master as a slave. To begin again without those messages, "
        f"stop the slaves, and run `trmq ha retire {shlex.quote(name)} --force`"
    )
