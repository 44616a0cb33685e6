"""Seeded bugs that a reader notices: a slave serves the wrong data, or an answer names the wrong offset."""

from __future__ import annotations

from typing import Any

import attrs
import trio

from support.patching import wrap
from support.seeded import Patch, bug
from trmq import kernel
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.membership.roles import slave_role
from trmq.broker.services.cluster.replication import Replication
from trmq.broker.serving.handlers.consume import pull as pull_handler
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables import topics
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.client.consume.puller import Puller
from trmq.client.fetch.pull_source import PullSource
from trmq.client.values.process_queue import ProcessQueue
from trmq.log import Store
from trmq.log.follower import Follower
from trmq.wire import command as wire_command

STORE_TIME_AT = 63
"""The position of the last byte of a record's store timestamp. Apache's checksum does not cover it."""


@bug("P-SLV-1", "P-HA-1", stories=("slave_is_asked",))
def slave_serves_other_bytes(patch: Patch) -> None:
    """A slave stamps records with its own time."""

    def append(original: Any, self: Follower, offset: int, records: Any) -> int:
        changed = bytearray(records)
        changed[STORE_TIME_AT] ^= 1
        return int(original(self, offset, memoryview(bytes(changed))))

    wrap(patch, Follower, "append", append)


@bug("P-SLV-2", stories=("consumer_lags",))
def nobody_is_suggested(patch: Patch) -> None:
    patch.setattr(Replication, "busy_suggestion", lambda self, wanted: 0)


@bug("P-SLV-2", stories=("consumer_lags",))
def slave_keeps_consumers(patch: Patch) -> None:
    def suggestion(original: Any, round_: Round, header: Any, pull: Any) -> int:
        return round_.broker.config.broker_id if round_.broker.is_slave else int(original(round_, header, pull))

    wrap(patch, pull_handler, "suggestion", suggestion)


@bug("P-SLV-3", "P-HIS-9", stories=("slave_is_asked",))
def slave_accepts_writes(patch: Patch) -> None:
    """Both checks are missing: the broker's and the store's."""

    def append(original: Any, self: Store, *args: Any, **kwargs: Any) -> Any:
        follows, self.follows = self.follows, False
        try:
            return original(self, *args, **kwargs)
        finally:
            self.follows = follows

    patch.setattr(kernel, "compiled", False)  # the bug is in the Python path
    wrap(patch, Store, "append", append)
    patch.setattr(slave_role, "as_slave", lambda request: request.handler)


@bug("P-SLV-5", stories=("slave_is_asked",))
def slave_corrects_offsets(patch: Patch) -> None:
    def look(round_: Round, header: Any, subscription: Any, offset: int) -> Any:
        found = pull_handler.read(round_.opened, header, subscription, offset)
        return found, pull_handler.code_of(found, offset)

    patch.setattr(pull_handler, "look", look)


@bug("P-SLV-4", "P-HIS-6", "P-HIS-8", stories=("consumer_lags", "consumer_switches"))
def switch_skips(patch: Patch) -> None:
    """A consumer skips one message when it switches to another replica."""
    last: dict[int, str] = {}

    async def pull(original: Any, self: Puller, choice: Any) -> None:
        if last.setdefault(id(self), choice.address) != choice.address:
            last[id(self)] = choice.address
            self._cache.pull_offset += 1
        await original(self, choice)

    wrap(patch, Puller, "_pull", pull)


@bug("P-SLV-6", stories=("consumer_switches",))
def slave_refuses_pulls(patch: Patch) -> None:
    wrap(patch, BrokerProcess, "use_config", lambda original, self, config: original(self, attrs.evolve(config, slave_read_enable=False)))


@bug("P-META-1", stories=("consumer_switches",))
def tables_are_not_copied(patch: Patch) -> None:
    async def nothing(*_: object, **__: object) -> None: ...

    patch.setattr(TableFollower, "copy_table", nothing)
    patch.setattr(ChangeReader, "apply", nothing)


@bug("P-META-2", stories=("a_slave_takes_its_snapshots_again",))
def table_is_emptied_first(patch: Patch) -> None:
    async def copy(original: Any, self: TableFollower, path: str) -> None:
        if path == topics.PATH:
            self._tables.by_path[path].table.clear()
            await trio.sleep(5)
        await original(self, path)

    wrap(patch, TableFollower, "copy_table", copy)


# --- what a client may conclude


@bug("P-HIS-2", stories=("a_group_comes_late",))
def answers_name_another_place(patch: Patch) -> None:
    """An answer names the offset after the message's."""

    def send_ok(original: Any, request: Any, code: int, message_id: str, queue_id: int, queue_offset: int, *args: Any, **more: Any) -> Any:
        return original(request, code, message_id, queue_id, queue_offset + 1, *args, **more)

    wrap(patch, wire_command, "send_ok", send_ok)


@bug("P-HIS-3", "P-HIS-5", stories=("consumer_lags",))
def slave_renames(patch: Patch) -> None:
    """Messages from the second replica that a consumer reads have other ids (the body's checksum does not cover them)."""
    first: dict[int, str] = {}

    async def ask(original: Any, self: PullSource[Any], choice: Any, *args: Any) -> Any:
        answer = await original(self, choice, *args)
        if answer is not None and answer.body and first.setdefault(id(self), choice.address) != choice.address:
            answer.body = bytes(answer.body).replace(b"UNIQ_KEY\x010", b"UNIQ_KEY\x01Z")
        return answer

    wrap(patch, PullSource, "_ask", ask)


@bug("P-HIS-7", stories=("a_group_comes_late",))
def given_in_reverse(patch: Patch) -> None:
    """The messages of one pull are delivered in reverse order."""

    def add(original: Any, self: ProcessQueue[Any], messages: Any, next_offset: int) -> None:
        original(self, messages, next_offset)
        self.pending.extend([self.pending.pop() for _ in messages])

    wrap(patch, ProcessQueue, "add", add)
