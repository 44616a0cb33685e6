"""`Checkers`: answers a broker that asks for the outcome of a transaction (request code 39), by calling the application's checker.

The broker asks any producer of the group whose heartbeat it has. No answer means "not known yet", and the broker asks again.

Unrelated services share the default group, and a checker answers False for a transaction that it does not know. So a transaction of that
group gets a group for its topic. Services may share a topic too. So the half message also names its checker, and a checker of another name
cannot roll it back.

Source: `ClientRemotingProcessor#checkTransactionState`; ref:features#1.4.
"""

from __future__ import annotations

import inspect
import logging
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import attrs
import trio

from trmq.client.core.instance import Instance
from trmq.client.values.messages import Received, decode_received, set_namespace
from trmq.client.values.namespace import full_name
from trmq.errors import ConfigError, CorruptRecord, TrmqError
from trmq.message import CHECKER, PRODUCER_GROUP, TRANSACTION_COMMIT, TRANSACTION_ROLLBACK
from trmq.remoting import Connection
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers.send import CheckTransactionState, EndTransaction

from .sender import Sender

logger = logging.getLogger("trmq.client")

Checker = Callable[[Received], Awaitable[bool | None]]
"""True commits the message's transaction, and False rolls it back. None: the outcome is not known yet."""
AT_ONCE = 8
"""The most calls of checkers that run at the same time."""
CHECK_S = 30.0
"""A checker that takes longer is cancelled."""

# The memory limit for the checks that wait for a checker. Each counts with its message plus `TASK_BYTES`. Further checks get no answer.
WAITING_BYTES_MAX = 64 << 20
TASK_BYTES = 4 << 10

ROUTE_S = 5.0
"""The pause between two requests for the route of a topic whose transactions are checked."""
DEFAULT_GROUP = "trmq_producer"
GROUP_CHARS_MAX = 120
"""Apache's limit for the name of a group. Topics that differ only beyond it share a group."""


def refuse_plain(checker: object) -> None:
    """Raise `ConfigError` unless the checker is an async function, or an object with an async `__call__`."""
    if not (inspect.iscoroutinefunction(checker) or inspect.iscoroutinefunction(type(checker).__call__)):
        raise ConfigError(f"checker {getattr(checker, '__name__', checker)} must be an async function: write 'async def'")


def _name_of(checker: Any) -> str:
    """A short name for a checker: a hash of its module and qualified name. It is the same in each process of a service."""
    while isinstance(checker := inspect.unwrap(checker), partial):  # a face wraps it too
        checker = checker.func
    named = checker if hasattr(checker, "__qualname__") else type(checker)
    name = f"{getattr(named, '__module__', None)}.{named.__qualname__}"
    return f"{zlib.crc32(name.encode()):08x}"


@attrs.frozen(eq=False)
class _Entry:
    """An open producer with a checker."""

    sender: Sender
    checker: Checker
    name: str
    nursery: trio.Nursery


class Checkers:
    """The checkers of one client, by producer group. Of several open producers of a group, the newest one's checker answers.

    A check that names its checker goes to the newest checker with that name, if there is one.
    """

    def __init__(self, instance: Instance) -> None:
        self.by_group: dict[str, list[_Entry]] = {}
        self._default_group = full_name(instance.namespace, DEFAULT_GROUP)
        self._instance = instance
        self._running: Counter[str] = Counter()
        """The unique keys of the transactions whose blocks are running."""
        self._turns = trio.CapacityLimiter(AT_ONCE)
        self._waiting_bytes = 0
        instance.handle(RequestCode.CHECK_TRANSACTION_STATE, self._on_check)

    async def serve(
        self, sender: Sender, checker: Checker, topics: Sequence[str], *, task_status: trio.TaskStatus[trio.CancelScope]
    ) -> None:
        """Answer the group's checks until the returned scope is cancelled."""
        if sender.group == self._default_group and not topics:
            logger.warning("after a restart, this checker may miss open transactions: give group= or check_topics= to producer()")
        async with trio.open_nursery() as nursery:
            self.by_group.setdefault(sender.group, []).append(entry := _Entry(sender, checker, _name_of(checker), nursery))
            try:
                for topic in topics:
                    self._join(entry, topic)
                    nursery.start_soon(self._find_brokers, topic)
                self._instance.heartbeats.send_soon()
                task_status.started(nursery.cancel_scope)
                await trio.sleep_forever()
            finally:
                for group in (sender.group, *sender.topic_groups):
                    self.by_group[group].remove(entry)
                    if not self.by_group[group]:
                        del self.by_group[group]

    def marks(self, sender: Sender, topic: str) -> dict[str, str]:
        """The properties that lead the checks of a new transaction to the right checker. Raises `ConfigError` if there is none."""
        entries = [entry for entry in self.by_group.get(sender.group, ()) if not entry.nursery.cancel_scope.cancel_called]
        if not entries:
            raise ConfigError("a transaction needs a checker, which tells the broker its outcome after a fault: use producer(checker=...)")
        if sender.group != self._default_group:
            return {PRODUCER_GROUP: sender.group}
        entry = next((entry for entry in entries if entry.sender is sender), entries[-1])
        self._join(entry, topic)
        return {PRODUCER_GROUP: self._group_for(sender.group, topic), CHECKER: entry.name}

    def _group_for(self, group: str, topic: str) -> str:
        """The producer group of a transaction in `topic`. Only the default group is replaced, by one for that topic."""
        return f"{group}_{topic}"[:GROUP_CHARS_MAX] if group == self._default_group else group

    def _join(self, entry: _Entry, topic: str) -> None:
        """Register the entry in the producer group for `topic`, and tell the brokers by a heartbeat."""
        group = self._group_for(entry.sender.group, topic)
        producers = self._instance.producers
        if entry not in self.by_group.setdefault(group, []):
            self.by_group[group].append(entry)
            entry.sender.topic_groups.append(group)
            producers[group] = producers.get(group, 0) + 1
            self._instance.heartbeats.send_soon()

    async def _find_brokers(self, topic: str) -> None:
        """Ask for the topic's route until it is known. Only the brokers of a known route get heartbeats, and so can send checks."""
        while True:
            with suppress(TrmqError):
                await self._instance.route(topic)
                return
            await trio.sleep(ROUTE_S)

    @contextmanager
    def running(self, key: str) -> Iterator[None]:
        """Leave the checks of this transaction unanswered inside the block.

        While the application's block runs, a transaction has no outcome. A checker would find no trace of the work yet, and roll it back.
        """
        self._running[key] += 1
        try:
            yield
        finally:
            self._running[key] -= 1
            if not self._running[key]:
                del self._running[key]

    def _on_check(self, connection: Connection, command: Command) -> None:
        """Handle CHECK_TRANSACTION_STATE: choose the checker, and start a task that calls it."""
        header = command.header(CheckTransactionState)
        size = len(command.body) + TASK_BYTES
        try:
            (message,) = decode_received(bytes(command.body), header.bname or "", Received)
        except (CorruptRecord, ValueError) as error:
            logger.warning(
                "a broker's check of transaction %s cannot be read, so this producer does not answer that check: %s", header.msg_id, error
            )
            return
        set_namespace([message], self._instance.namespace)
        group = message.properties.get(PRODUCER_GROUP, "")
        # A half message of an earlier release is in the default group itself. Without an answer, the broker would discard it.
        of_topic = self.by_group.get(self._group_for(group, message.full_topic))
        if not (entries := of_topic or self.by_group.get(group)):
            logger.warning(
                "a broker asks for the outcome of transaction %s, but this producer has no checker for it: it does not answer, and the "
                "transaction stays undecided",
                message.message_id,
            )
        elif message.message_id not in self._running and self._waiting_bytes < WAITING_BYTES_MAX:
            entry = next((each for each in reversed(entries) if each.name == message.properties.get(CHECKER)), entries[-1])
            own = bool(of_topic) and message.properties.get(CHECKER, entry.name) == entry.name
            self._waiting_bytes += size
            entry.nursery.start_soon(self._check, entry.checker, own, message, header, connection, size)

    async def _check(
        self, checker: Checker, own: bool, message: Received, header: CheckTransactionState, connection: Connection, size: int
    ) -> None:
        """Call the checker, and send its outcome to the broker. If the checker fails or returns None, nothing is sent.

        `own` is False if the transaction may be another checker's. Then this checker may commit it, but not roll it back.
        """
        key = message.message_id
        found = None
        try:
            async with self._turns:
                with trio.fail_after(CHECK_S):
                    found = await checker(message)
        except Exception:
            logger.exception("the checker failed for transaction %s; the broker will ask again", key)
        finally:
            self._waiting_bytes -= size
        if found is False and not own:
            logger.warning(
                "transaction %s may come from another service with the same producer group, so it is not rolled back although this "
                "checker returned False; it stays open, and the broker will ask again: give each service its own producer(group=...)",
                key,
            )
        elif isinstance(found, bool):
            outcome = TRANSACTION_COMMIT if found else TRANSACTION_ROLLBACK
            answer = EndTransaction(
                producer_group=message.properties[PRODUCER_GROUP],
                tran_state_table_offset=header.tran_state_table_offset,
                commit_log_offset=header.commit_log_offset,
                commit_or_rollback=outcome,
                msg_id=key,
                topic=message.full_topic,
                from_transaction_check=True,
                transaction_id=header.transaction_id,
            )
            connection.oneway(RequestCode.END_TRANSACTION, answer)
        elif found is not None:
            logger.error(
                "the checker returned %.80r for transaction %s: return True, False or None; the transaction stays undecided, and the "
                "broker will ask again",
                found,
                key,
            )
