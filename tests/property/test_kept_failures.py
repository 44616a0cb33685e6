"""Runs that a machine found, pasted as Hypothesis printed them. Each test says whether the product or a clause was wrong.

`state.teardown()` judges the whole run by all clauses. `state.check_clauses()` also looks at the disks, so keep the one that failed.
"""

from __future__ import annotations

from property.consumer_groups import ConsumerGroups
from property.decisions.pops import Pops
from property.electing_group import ElectingGroup
from property.sync_master import SyncMaster


def test_a_master_may_lower_its_quorum_to_the_minimum():
    """The history recorded inSyncReplicas as the promise, in spite of enableAutoInSyncReplicas."""
    state = SyncMaster()
    state.start(seed=0, quorum="three, else two", flush="SYNC_FLUSH", window=False, consumer=False)
    state.partition(link=("a1", "a0"), how="reset")
    state.send(count=1)
    state.teardown()


def test_a_window_answers_a_retry_with_an_earlier_place():
    """P-ORD-1 took the retry for a new send."""
    state = SyncMaster()
    state.start(seed=0, quorum="a pair", flush="ASYNC_FLUSH", window=True, consumer=False)
    state.send(count=3)
    state.lose_an_ack(count=2, master_dies=False)
    state.lose_an_ack(count=1, master_dies=False)
    state.send(count=4)
    state.teardown()


def test_a_copy_without_an_ack_is_lost_and_its_retry_gets_send_ok():
    """P-HIS-5 took the answer of the new master for a promise about the copy at the old one."""
    state = SyncMaster()
    state.start(seed=361, quorum="a pair", flush="ASYNC_FLUSH", window=False, consumer=True)
    state.lose_an_ack(count=1, master_dies=True)
    state.promote()
    state.restart(node="a0")
    state.lose_an_ack(count=1, master_dies=False)
    state.lose_an_ack(count=2, master_dies=True)
    state.restart(node="a1")
    state.lose_an_ack(count=1, master_dies=False)
    state.lose_an_ack(count=1, master_dies=True)
    state.restart(node="a1")
    state.lose_an_ack(count=2, master_dies=True)
    state.restart(node="a1")
    state.lose_an_ack(count=1, master_dies=True)
    state.promote()
    state.lose_an_ack(count=2, master_dies=True)
    state.restart(node="a0")
    state.restart(node="a1")
    state.teardown()


def test_a_dead_letter_is_in_another_broker_group_than_its_origin():
    """P-RTY-4 looked for the origin only in the logs that it had read before."""
    state = ConsumerGroups()
    state.start(seed=0, deployment="two masters", queues=1, orderly=True)
    state.send(kind="poison", messages=4)
    state.teardown()


def test_two_members_send_one_message_back():
    """The first dies before its commit. P-RTY-4 did not allow the second copy of that try after the first had become a dead letter."""
    state = ConsumerGroups()
    state.start(seed=0, deployment="one master", queues=1, orderly=False)
    state.send(kind="poison", messages=3)
    member = state.join(handler_takes_s=0.4, handlers=1)
    state.let_time_pass(seconds=1)
    state.leave(member=member, how="killed")
    state.teardown()


def test_two_slaves_are_ahead_of_a_master_that_lost_power():
    """The lab's operator promoted the first of them, which lacked an acknowledged message. The manual says to take the longest log."""
    state = SyncMaster()
    state.start(seed=336440, quorum="three, else two", flush="ASYNC_FLUSH", window=True, consumer=True)
    state.send(count=4)
    state.partition(link=("a2", "a1"), how="reset")
    state.crash(node="a1", during_a_send=True)
    state.partition(link=("a0", "a1"), how="cut")
    state.cut_the_power(node="a0", during_a_send=True)
    state.restart(node="a0")
    state.restart(node="a1")
    state.partition(link=("a1", "producer"), how="cut")
    state.send(count=1)
    state.partition(link=("producer", "a1"), how="reset")
    state.send(count=4)
    state.cut_the_power(node="a0", during_a_send=True)
    state.restart(node="a0")
    state.crash(node="a0", during_a_send=False)
    state.teardown()


def test_a_former_master_has_the_only_copy_as_a_slave():
    """The lab's operator never promoted a former master again, even after it had followed the new one."""
    state = SyncMaster()
    state.start(seed=10571253, window=True, flush="SYNC_FLUSH", quorum="three, else two", consumer=False)
    state.lose_an_ack(count=2, master_dies=True)
    state.restart(node="a0")
    state.stop(node="a2")
    state.restart(node="a2")
    cut = state.partition(how="cut", link=("a1", "a0"))
    state.stop(node="a0")
    state.promote()
    state.mend(fault=cut)
    state.hinder(how="sync-fails", node="a2")
    state.restart(node="a0")
    state.lose_an_ack(count=2, master_dies=False)
    state.lose_a_disk(during_a_send=True, node="a1")
    state.teardown()


def test_a_consumer_returns_to_the_longer_log():
    """A master with an empty log sent it back to offset 0. P-HIS-7 did not let it continue at the next master's stored offset."""
    state = SyncMaster()
    state.start(quorum="all three", seed=9975920, window=True, flush="SYNC_FLUSH", consumer=True)
    state.cut_the_power(during_a_send=False, node="a0")
    state.lose_a_disk(during_a_send=True, node="a2")
    state.cut_the_power(during_a_send=True, node="a1")
    state.promote()
    state.let_time_pass(seconds=25)
    state.send(count=4)
    state.stop(node="a1")
    state.send(count=2)
    state.promote()
    state.let_time_pass(seconds=1)
    state.stop(node="a0")
    state.promote()
    state.teardown()


def test_a_restarted_master_answers_a_retry_from_its_window():
    """The slave's log had not changed, so the lab did not record it again after the restart, and P-ACK-8 saw no copy."""
    state = SyncMaster()
    state.start(seed=1, consumer=False, quorum="three, else two", window=True, flush="SYNC_FLUSH")
    state.cut_the_power(during_a_send=True, node="a0")
    state.restart(node="a0")
    state.let_time_pass(seconds=4)
    state.send(count=1)
    state.teardown()


def test_a_broker_dies_while_its_registration_is_read():
    """The name server dropped the request, and kept the broker's earlier id. P-RT-1 took the request for done."""
    state = SyncMaster()
    state.start(quorum="a pair, never alone", window=False, consumer=True, flush="SYNC_FLUSH", seed=228309737)
    state.crash(during_a_send=True, node="a0")
    state.send(count=1)
    state.send(count=1)
    state.cut_the_power(during_a_send=False, node="a1")
    state.send(count=3)
    state.promote()
    state.crash(during_a_send=True, node="a1")
    state.teardown()


def test_a_master_dies_while_it_registers_again():
    """The name server dropped the request, and kept the registration from before the power cut. P-RT-2 wanted the master gone."""
    state = SyncMaster()
    state.start(quorum="all three", window=False, seed=131072, consumer=False, flush="SYNC_FLUSH")
    state.cut_the_power(during_a_send=True, node="a0")
    state.lose_a_disk(during_a_send=True, node="a0")
    state.restart(node="a0")
    state.cut_the_power(during_a_send=True, node="a0")
    state.stop(node="a1")
    state.restart(node="a1")
    state.crash(during_a_send=False, node="a1")
    state.cut_the_power(during_a_send=True, node="a2")
    state.send(count=3)
    state.restart(node="a0")
    state.restart(node="a1")
    state.crash(during_a_send=False, node="a0")
    state.restart(node="a0")
    state.cut_the_power(during_a_send=False, node="a0")
    state.teardown()


def test_a_replaced_master_has_the_only_copy():
    """Its successor lost the disk. The broker's log said to make it the master, and the lab's operator did not."""
    state = SyncMaster()
    state.start(seed=1559, window=False, flush="SYNC_FLUSH", quorum="a pair, never alone", consumer=False)
    state.lose_an_ack(count=2, master_dies=True)
    state.promote()
    state.stop(node="a1")
    state.promote()
    state.lose_a_disk(during_a_send=False, node="a0")
    state.teardown()


def test_a_master_goes_on_with_the_slave_that_lacks_the_messages():
    """Both logs then have acknowledged messages, which P-LOSS-1 does not cover. The lab's operator must give one up, and did not."""
    state = SyncMaster()
    state.start(quorum="two of three", consumer=False, seed=1_166_080_016, window=False, flush="SYNC_FLUSH")
    state.crash(during_a_send=False, node="a2")
    state.lose_an_ack(count=2, master_dies=False)
    state.lose_a_disk(during_a_send=False, node="a0")
    state.restart(node="a0")
    state.send(count=4)
    state.restart(node="a2")
    state.lose_an_ack(count=2, master_dies=False)
    state.teardown()


def test_a_member_leaves_while_the_master_is_down():
    """P-DUP-5 says that the master must be up, and did not check it."""
    state = ConsumerGroups()
    state.start(queues=1, orderly=False, deployment="a synchronous pair", seed=427)
    joined_0 = state.join(handler_takes_s=0.0, handlers=1)
    state.leave(how="killed", member=joined_0)
    state.send(kind="flaky", messages=4)
    state.crash(how="cleanly", node="a0")
    state.pop()
    state.send(kind="fine", messages=1)
    state.restart()
    state.let_time_pass(seconds=3)  # a returned master's first pops wait for its slave
    _, popped_1, _, _ = state.pop()
    joined_1 = state.join(handler_takes_s=0.0, handlers=1)
    state.crash(how="power cut", node="a1")
    state.ack(message=popped_1)
    state.send(kind="fine", messages=3)
    state.let_time_pass(seconds=1)
    state.crash(how="killed", node="a0")
    state.leave(how="cleanly", member=joined_1)
    state.teardown()


def test_a_master_is_killed_soon_after_a_power_cut():
    """The producer still had its connection from before the power cut, so the master seemed silent. P-Q-3 expected a closed connection."""
    state = ConsumerGroups()
    state.start(queues=1, orderly=True, seed=59951, deployment="two masters")
    state.crash(how="killed", node="b0")
    state.crash(how="power cut", node="a0")
    state.restart()
    state.crash(how="killed", node="b0")
    state.restart()
    state.crash(how="killed", node="a0")
    state.send(kind="flaky", messages=2)
    state.teardown()


def test_a_retry_gets_the_offset_of_its_first_try_at_another_master():
    """P-EL-2 took the record in the former master's diverged tail for the acknowledged one."""
    state = ElectingGroup()
    state.start(seed=3, applications=False, window=False, sync_flush=False, brokers=2, mode="controller")
    state.isolate(node="b0", seconds=30)
    state.let_time_pass(seconds=0.1)
    unanswered = state.lose_an_ack()
    state.send_again(body=unanswered)
    state.check_clauses()
    state.teardown()


def test_a_slow_disk_cuts_a_stop_short(caplog):
    """The master gives up its last writes after 10 s, and then has older offsets."""
    caplog.set_level("WARNING")
    state = SyncMaster()
    state.start(quorum="a pair", flush="ASYNC_FLUSH", seed=6560992, consumer=True, window=False)
    state.hinder(how="slow-disk", node="a0")
    state.lose_a_disk(during_a_send=True, node="a1")
    state.restart(node="a1")
    state.lose_an_ack(count=2, master_dies=False)
    state.stop(node="a1")
    state.stop(node="a0")
    state.teardown()
    assert "the last writes before the stop did not finish within 10 s" in caplog.text


def test_a_failed_write_leaves_a_record_without_the_end_of_its_properties():
    """The slave's broker knows that its log ends before it. The lab took it for a stored message."""
    state = SyncMaster()
    state.start(seed=1, consumer=False, window=True, flush="SYNC_FLUSH", quorum="a pair")
    state.send(count=4)
    state.hinder(how="write-fails", node="a1")
    state.hinder(how="sync-fails", node="a0")
    state.lose_an_ack(count=1, master_dies=False)
    state.teardown()


def test_a_promoted_member_has_the_first_of_two_acknowledged_messages():
    """The operator promotes a member that lacks the second. The checker judged it by the place of the first."""
    state = SyncMaster()
    state.start(window=True, seed=147, flush="ASYNC_FLUSH", quorum="a pair, never alone", consumer=True)
    state.crash(during_a_send=True, node="a0")
    state.promote()
    state.crash(during_a_send=True, node="a1")
    state.promote()
    faults_0 = state.partition(how="one-way", link=("a0", "a1"))
    state.restart(node="a1")
    state.lose_an_ack(count=2, master_dies=True)
    state.restart(node="a0")
    state.mend(fault=faults_0)
    state.send(count=1)
    state.cut_the_power(during_a_send=True, node="a0")
    state.promote()
    faults_1 = state.partition(how="cut", link=("a1", "producer"))
    state.send(count=3)
    state.crash(during_a_send=False, node="a1")
    state.promote()
    state.restart(node="a1")
    state.mend(fault=faults_1)
    state.lose_an_ack(count=1, master_dies=False)
    state.teardown()


def test_a_slave_serves_records_that_its_master_has_lost_at_once():
    """No look at the master's disk had shown them before its power cut."""
    state = SyncMaster()
    state.start(seed=414, window=False, quorum="a pair, never alone", consumer=True, flush="ASYNC_FLUSH")
    state.cut_the_power(during_a_send=True, node="a0")
    state.restart(node="a0")
    state.cut_the_power(during_a_send=False, node="a1")
    state.teardown()


def test_a_disk_is_lost_while_its_log_is_torn():
    """A look at the disks must leave out a node that has not recovered from its power cut."""
    state = SyncMaster()
    state.start(flush="ASYNC_FLUSH", consumer=True, window=True, seed=41790, quorum="a pair")
    state.stop(node="a0")
    state.restart(node="a0")
    state.send(count=3)
    state.cut_the_power(during_a_send=True, node="a0")
    state.lose_a_disk(during_a_send=True, node="a0")
    state.teardown()


def test_a_dead_connection_to_the_other_master_costs_a_try():
    """The other master had restarted after a power cut. The send met a dead connection there, and then waited at the silent master."""
    state = ConsumerGroups()
    state.start(deployment="two masters", seed=188592, queues=3, orderly=True)
    state.crash(how="power cut", node="b0")
    state.restart()
    state.send(kind="delayed", messages=1)
    state.send(kind="flaky", messages=1)
    state.crash(how="cleanly", node="a0")
    state.send(kind="fine", messages=3)
    state.restart()
    state.crash(how="power cut", node="b0")
    state.crash(how="cleanly", node="a0")
    state.restart()
    state.crash(how="killed", node="a0")
    state.send(kind="flaky", messages=3)
    state.teardown()


def test_a_slave_ends_a_held_pull_at_the_end_of_its_queue_with_retry():
    """The consumer had turned to the slave, which had nothing new. P-SLV-6 knew only the answer EMPTY for that."""
    state = ConsumerGroups()
    state.start(deployment="a synchronous pair", queues=1, seed=2745, orderly=True)
    state.send(kind="delayed", messages=1)
    state.join(handler_takes_s=0.4, handlers=3)
    state.crash(how="power cut", node="a1")
    state.crash(how="power cut", node="a0")
    state.send(kind="flaky", messages=3)
    state.send(kind="poison", messages=4)
    state.send(kind="flaky", messages=3)
    state.restart()
    state.join(handler_takes_s=0.0, handlers=3)
    state.crash(how="cleanly", node="a1")
    state.crash(how="cleanly", node="a0")
    state.restart()
    state.crash(how="cleanly", node="a0")
    state.send(kind="poison", messages=4)
    state.send(kind="poison", messages=4)
    state.teardown()


def test_a_master_stops_while_an_ordered_queue_changes_its_owner():
    """The next owner had no lock yet, and a slave grants none. P-SLV-6 expected the former owner to go on at the slave."""
    state = ConsumerGroups()
    state.start(deployment="a synchronous pair", queues=1, seed=2745, orderly=True)
    state.send(kind="delayed", messages=1)
    state.join(handler_takes_s=0.4, handlers=3)
    state.crash(how="power cut", node="a1")
    state.crash(how="power cut", node="a0")
    state.send(kind="flaky", messages=3)
    state.send(kind="poison", messages=4)
    state.send(kind="flaky", messages=3)
    state.restart()
    state.send(kind="delayed", messages=1)
    state.join(handler_takes_s=0.0, handlers=3)
    state.join(handler_takes_s=0.4, handlers=1)
    state.send(kind="fine", messages=3)
    state.send(kind="delayed", messages=3)
    state.crash(how="cleanly", node="a1")
    state.crash(how="cleanly", node="a0")
    state.send(kind="delayed", messages=3)
    state.restart()
    state.send(kind="fine", messages=2)
    state.send(kind="poison", messages=4)
    state.crash(how="cleanly", node="a0")
    state.send(kind="fine", messages=1)
    state.send(kind="poison", messages=4)
    state.send(kind="fine", messages=2)
    state.send(kind="poison", messages=4)
    state.teardown()


def test_a_member_repeats_a_retry_locally_after_another_copy_became_a_dead_letter():
    """Both masters stop during a nack, so the member repeats its copies and counts up. P-RTY-4 took that for tries beyond the last."""
    state = ConsumerGroups()
    state.start(orderly=False, seed=247178, deployment="two masters", queues=1)
    state.send(kind="flaky", messages=1)
    state.let_time_pass(seconds=1)
    state.let_time_pass(seconds=0.05)
    joined_0 = state.join(handler_takes_s=0.0, handlers=1)
    state.send(kind="fine", messages=1)
    (_popped_0,) = state.pop()
    (_popped_1,) = state.pop()
    state.send(kind="poison", messages=3)
    state.crash(how="power cut", node="b0")
    popped_2, _popped_3 = state.pop()
    state.leave(how="cleanly", member=joined_0)
    state.crash(how="cleanly", node="a0")
    state.pop()
    state.let_time_pass(seconds=25)
    state.restart()
    state.join(handler_takes_s=0.0, handlers=1)
    state.crash(how="cleanly", node="b0")
    state.send(kind="flaky", messages=3)
    state.crash(how="cleanly", node="a0")
    state.pop()
    state.keep_for_longer(message=popped_2)
    state.let_time_pass(seconds=1)
    state.teardown()


def test_a_stopping_master_refuses_a_dead_letter():
    """The member's next send-back is taken. P-RTY-4 expected a dead letter for the refused one too."""
    state = ConsumerGroups()
    state.start(queues=2, deployment="a synchronous pair", orderly=True, seed=342)
    state.pop()
    state.pop()
    state.join(handler_takes_s=0.4, handlers=3)
    state.join(handler_takes_s=0.4, handlers=3)
    state.send(kind="poison", messages=2)
    (popped_0,) = state.pop()
    (popped_1,) = state.pop()
    state.send(kind="fine", messages=3)
    state.pop()
    state.pop()
    state.crash(how="power cut", node="a1")
    state.send(kind="flaky", messages=1)
    state.crash(how="cleanly", node="a0")
    state.ack(message=popped_1)
    state.send(kind="fine", messages=4)
    state.pop()
    state.ack(message=popped_0)
    state.send(kind="fine", messages=3)
    state.pop()
    state.pop()
    state.pop()
    state.send(kind="poison", messages=1)
    state.send(kind="flaky", messages=3)
    state.pop()
    state.teardown()


def test_a_nack_without_the_slaves_copy_is_stored_and_its_repetition_is_a_dead_letter():
    """The first copy comes after the dead letter. P-RTY-4 allowed that only if a broker had stopped after the nack."""
    state = ConsumerGroups()
    state.start(orderly=False, deployment="a synchronous pair", seed=79143, queues=2)
    joined_0 = state.join(handler_takes_s=0.0, handlers=1)
    state.leave(how="killed", member=joined_0)
    state.let_time_pass(seconds=1)
    state.send(kind="poison", messages=2)
    joined_1 = state.join(handler_takes_s=0.4, handlers=3)
    _popped_0, _popped_1 = state.pop()
    state.let_time_pass(seconds=0.05)
    state.pop()
    state.join(handler_takes_s=0.4, handlers=1)
    state.join(handler_takes_s=0.4, handlers=1)
    state.send(kind="flaky", messages=1)
    state.crash(how="cleanly", node="a0")
    state.let_time_pass(seconds=25)
    state.pop()
    state.let_time_pass(seconds=1)
    state.leave(how="killed", member=joined_1)
    state.restart()
    state.join(handler_takes_s=0.4, handlers=1)
    state.crash(how="power cut", node="a1")
    state.send(kind="poison", messages=1)
    state.let_time_pass(seconds=25)
    state.send(kind="delayed", messages=3)
    state.let_time_pass(seconds=1)
    state.send(kind="delayed", messages=1)
    state.teardown()


def test_a_broker_reads_the_commit_of_a_dead_member_behind_its_heartbeat():
    """The heartbeat's answer fails, which ends the connection before the commit. P-OFF-1 expected it to count."""
    state = ConsumerGroups()
    state.start(seed=810659986, queues=3, deployment="two masters", orderly=True)
    joined_0 = state.join(handler_takes_s=0.0, handlers=1)
    state.crash(how="cleanly", node="b0")
    state.send(kind="flaky", messages=4)
    state.crash(how="killed", node="a0")
    state.send(kind="delayed", messages=4)
    state.pop()
    state.restart()
    state.pop()
    state.pop()
    joined_1 = state.join(handler_takes_s=0.4, handlers=1)
    state.leave(how="killed", member=joined_0)
    state.leave(how="cleanly", member=joined_1)
    state.crash(how="killed", node="a0")
    state.restart()
    state.crash(how="cleanly", node="a0")
    state.send(kind="flaky", messages=1)
    state.pop()
    state.pop()
    state.send(kind="delayed", messages=2)
    state.send(kind="poison", messages=1)
    state.send(kind="flaky", messages=3)
    state.restart()
    state.send(kind="fine", messages=1)
    state.pop()
    state.teardown()


def test_acks_behind_a_snapshot_without_spans_survive_a_kill():
    """The product was wrong. After a full disk, that snapshot began beyond the journal's end."""
    state = Pops()
    state.start(seed=811, has_slave=False, store={"flush_disk_type": "SYNC_FLUSH"}, retries_max=2, pop_fields={})
    state.send(queue_ids=[0, 1, 1, 0, 0])
    state.fill_the_disk(work=["ack", "ack", "keep", "keep"], seconds=1, how=None, gives_up=False)
    state.fill_the_disk(work=["ack", "ack"], seconds=12, how="kill", gives_up=False)
    state.lose_a_tail(how="kill", kept=None, work=["ack", "ack", "ack", "ack"], tail_s=2, returns=True)
    state.teardown()


def test_acks_behind_expired_messages_survive_a_kill():
    """The product was wrong. It took the expired messages for a gap in the journal."""
    state = Pops()
    state.start(seed=71189, has_slave=False, store={"mapped_file_size_commit_log": 4096}, retries_max=1, pop_fields={})
    state.keep_waiting(group="in-order", works=[["ack", "keep", "ack"]], invisible_s=12, send_after_s=0.5)
    state.remove_the_messages(how="the log expires", queue_ids=[0, 1, 0, 1, 0])
    state.lose_a_tail(how="kill", kept="none", work=["ack", "ack", "ack", "ack"], tail_s=0, returns=True)
    state.teardown()


def test_a_reset_outlasts_the_loss_of_the_pop_that_followed_it():
    """The product was wrong. Only that pop told the journal of the reset, and the former master had saved the reset as complete."""
    state = Pops()
    state.start(seed=221, has_slave=True, store={}, retries_max=2, pop_fields={})
    state.keep_more_than_a_span(work=["keep", "ack", "keep", "ack"], how="switch")
    state.move_a_group(name="g", how="a reset", share=0)
    state.lose_a_tail(how="kill", kept="none", work=["keep", "keep"], tail_s=0, returns=True)
    state.teardown()
