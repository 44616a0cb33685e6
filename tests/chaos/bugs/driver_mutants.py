"""Seeded bugs in a producer's tries, in a consumer's cache, and in a broker's decisions about offsets."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.broker.serving.positions import offset_rule
from trmq.broker.tables.slave_commits import SlaveCommits
from trmq.client.send.failover import QueueChooser, SendTries
from trmq.client.values.process_queue import ProcessQueue

SENDS = ("sends_meet_each_outcome",)
CACHE = ("a_cache_fills_and_empties",)


@bug("P-Q-4", stories=SENDS)
def a_rate_limit_uses_up_a_try(patch: Patch) -> None:
    patch.setattr(SendTries, "limited", lambda self: None)


@bug("P-Q-5", stories=SENDS)
def a_timeout_is_forgotten(patch: Patch) -> None:
    patch.setattr(QueueChooser, "report_timeout", lambda self, broker_name, now_ms: None)


@bug("P-OFF-6", stories=CACHE)
def a_commit_undoes_a_seek(patch: Patch) -> None:
    patch.setattr(ProcessQueue, "sought", property(lambda self: None, lambda self, offset: None), raising=False)


@bug("P-ALO-5", stories=CACHE)
def a_message_is_put_back_at_the_end(patch: Patch) -> None:
    rewrite(patch, ProcessQueue, "put_back", "insert(self._place(message), message)", "append(message)")


@bug("P-ALO-6", stories=CACHE)
def a_cache_counts_no_bytes(patch: Patch) -> None:
    rewrite(patch, ProcessQueue, "add", "self.size += message.size", "pass")


@bug("P-OFF-7", stories=("consumers_return_after_a_loss",))
def a_served_connection_proves_any_offset(patch: Patch) -> None:
    patch.setattr(offset_rule, "_is_vouched_for", lambda facts: facts.served)


@bug("P-OFF-8", stories=("a_slave_copies_its_masters_offsets",))
def a_slaves_commit_undoes_a_reset(patch: Patch) -> None:
    rewrite(patch, SlaveCommits, "_merge_key", "(first or told.get(queue_id) == queues[queue_id])", "True")
