"""Seeded bugs of topics that are deleted and created again."""

from __future__ import annotations

from collections.abc import Iterable

from support.seeded import Patch, bug
from trmq.broker.membership.roles import loading, slave_role
from trmq.broker.services.changes.deletions import DeletionCopy
from trmq.broker.services.write import put_hooks as detours
from trmq.broker.serving.handlers.admin import topic
from trmq.broker.serving.handlers.consume import pull
from trmq.broker.serving.positions import offset_check
from trmq.broker.serving.upkeep import topic_removal
from trmq.broker.state.round import Round
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.offset_keys import of_any
from trmq.replica.dispatcher import Dispatcher
from trmq.wire import fastjson

FORMER_INCARNATIONS = "simulated/broker/tables/test_former_incarnations.py"
SLAVE_DISK = "simulated/broker/replication/test_slave_disk.py"


@bug(
    tests=[
        f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[a_deletion_that_lies_ahead_of_the_log]",
        f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[a_deletion_at_the_former_master]",
        f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[a_slave_that_follows_another_master]",
    ]
)
def deletions_reach_behind_the_log(patch: Patch) -> None:
    async def end_with_log(*parts: object) -> None: ...

    for module in (loading, slave_role):
        patch.setattr(module, "end_with_log", end_with_log)


@bug(tests=[f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[a_later_deletion_than_the_masters]"])
def the_last_word_on_a_deletion_counts(patch: Patch) -> None:
    """The master's deletion record always replaces the slave's."""
    original = DeletionCopy.forget

    async def forget(self: DeletionCopy, deleted: dict[str, int]) -> bool:
        self._deleted.table.update(deleted)
        return await original(self, deleted)

    patch.setattr(DeletionCopy, "forget", forget)


@bug(tests=[f"{FORMER_INCARNATIONS}::test_a_slave_that_dies_while_it_copies_a_deletion_never_has_it_beside_the_old_offsets"])
def a_slave_writes_offsets_later(patch: Patch) -> None:
    """The slave removes the offsets only from memory before it saves the deletion."""

    async def forget(self: DeletionCopy, deleted: dict[str, int]) -> bool:
        for name, end in deleted.items():
            self._deleted.note(name, end)
            fastjson.run(self._offsets.removal(of_any({name})))()
        return False

    patch.setattr(DeletionCopy, "forget", forget)


@bug(tests=[f"{SLAVE_DISK}::test_a_slave_that_gets_no_copy_of_an_undispatched_record_truncates_there[False]"])
def damage_that_the_dispatcher_meets_ends_the_slave(patch: Patch) -> None:
    patch.setattr(Dispatcher, "_repair", lambda self, error: error)


class Forgetful(dict[str, int]):
    def __setitem__(self, key: str, value: int) -> None: ...


@bug(
    tests=[
        f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[pulls_of_a_topic_that_is_made_again]",
        f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[a_commit_of_a_topic_that_was_made_again]",
    ]
)
def offsets_of_a_former_life_are_believed(patch: Patch) -> None:
    original = topic_removal.delete_topics
    patch.setattr(offset_check, "may_precede", lambda facts, change: False)

    async def delete_topics(round_: Round, names: Iterable[str], *, unused: bool = False) -> None:
        round_.broker.deleted.seen = Forgetful()
        await original(round_, names, unused=unused)

    patch.setattr(topic, "delete_topics", delete_topics)


@bug(tests=[f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[a_message_that_is_given_back]"])
def retries_outlive_their_topic(patch: Patch) -> None:
    patch.setattr(detours, "RETRY_TOPIC", "")


@bug(tests=[f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[a_commit_that_a_slave_hands_back]"])
def slaves_are_believed_to_know_of_every_deletion(patch: Patch) -> None:
    patch.setattr(DeletedTopics, "knows", lambda self, said, topic, group: True)


@bug(tests=[f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[retries_that_lie_ready]"])
def retries_that_lie_ready_are_given(patch: Patch) -> None:
    patch.setattr(pull, "without_deleted", lambda found, deleted: found)


@bug(tests=[f"{FORMER_INCARNATIONS}::test_what_is_past_hides_nothing[a_reader_of_a_slave]"])
def a_slave_serves_every_life(patch: Patch) -> None:
    patch.setattr(pull, "was_served", lambda *args: True)
