"""Seeded bugs for the page `healing`. An earlier release had most of them."""

from __future__ import annotations

from support.patching import after, nothing, pin
from support.seeded import Patch, bug
from trmq.broker.features.timers.service import TimerService
from trmq.broker.membership.failover.sick_slaves import SickSlaves
from trmq.broker.membership.failover.slave import ElectedJoining
from trmq.broker.services.fitness import lateness, rule
from trmq.broker.services.fitness.check import FitnessCheck
from trmq.broker.serving.handlers.admin import replica
from trmq.broker.serving.handlers.consume import pull
from trmq.broker.tables.divergences import Divergences
from trmq.broker.tables.log_start import LogStart
from trmq.broker.tables.offsets import OffsetTable
from trmq.cluster_ops.survey import cluster, replication
from trmq.replica.join_protocol import SlaveJoin
from trmq.replica.slave_session import CannotFollow
from trmq.replica.standing.replica_state import ReplicaState
from trmq.wire.headers.pull import PULL_COMMIT_OFFSET

DISK_FILLS = "a_disk_fills_while_a_timer_waits_in_the_first_of_two_files"


async def consents(*_: object, **__: object) -> bool:
    return True


async def refuses(*_: object, **__: object) -> None:
    raise CannotFollow("run `trmq store resync`")


def _slaves_hear_of_no_divergence(patch: Patch) -> None:
    patch.setattr(replica, "with_divergences", lambda broker, answer: answer)
    patch.setattr(Divergences, "replace", lambda table, text: iter(()))


@bug("P-HEAL-1", "P-HEAL-2", stories=("random_failovers",))
def a_new_master_moves_consumers_to_its_epoch(patch: Patch) -> None:
    """Each new master doubts all offsets beyond its log, and only the commit flag limits a move."""
    pin(patch, ReplicaState, "intact", False)
    _slaves_hear_of_no_divergence(patch)
    patch.setattr(pull, "finished_by", lambda broker, header: header.commit_offset if header.sys_flag & PULL_COMMIT_OFFSET else None)


@bug("P-HEAL-2", stories=("a_consumer_returns_two_masters_after_a_loss",))
def only_the_first_master_knows_of_a_loss(patch: Patch) -> None:
    _slaves_hear_of_no_divergence(patch)


@bug("P-HEAL-3", stories=("a_slave_restarts_while_it_owes_a_commit",))
def a_slave_forgets_what_it_owes(patch: Patch) -> None:
    after(patch, OffsetTable, "load", lambda table: table.owed.clear())


@bug("P-HEAL-4", stories=("random_nearly_full_slaves",))
def a_slave_deletes_by_its_own_disk(patch: Patch) -> None:
    patch.setattr(LogStart, "may_remove", consents)


@bug("P-HEAL-5", stories=(DISK_FILLS,))
def a_file_goes_with_its_timers(patch: Patch) -> None:
    patch.setattr(TimerService, "roll", lambda self, below: None)
    patch.setattr(TimerService, "copied_out", consents)


@bug("P-HEAL-6", stories=(DISK_FILLS,))
def a_forced_deletion_is_silent(patch: Patch) -> None:
    patch.setattr(LogStart, "removed", nothing)


@bug("P-HEAL-7", stories=("a_broker_outlives_retention",))
def an_outlived_log_waits_for_the_operator(patch: Patch) -> None:
    patch.setattr(ElectedJoining, "_outlived", refuses)


@bug("P-HEAL-7", stories=("a_master_comes_back_empty",))
def an_emptied_master_waits_for_the_operator(patch: Patch) -> None:
    patch.setattr(SlaveJoin, "truncation", refuses)


@bug("P-HEAL-8", stories=("a_name_server_and_a_group_are_down",))
def the_status_ignores_dead_name_servers(patch: Patch) -> None:
    patch.setattr(cluster, "name_server_problems", lambda errors: [])


@bug("P-HEAL-9", stories=("a_masters_flushes_are_slow",))
def a_master_never_doubts_itself(patch: Patch) -> None:
    patch.setattr(FitnessCheck, "is_in_doubt", lambda self: False)


@bug("P-HEAL-9", stories=("a_masters_flushes_are_slow",))
def a_slow_former_master_stays_in_the_set(patch: Patch) -> None:
    patch.setattr(SickSlaves, "slowing_acks", lambda self: set())


@bug("P-HEAL-10", stories=("all_reads_are_slow",))
def any_slave_is_better(patch: Patch) -> None:
    patch.setattr(rule, "cured", lambda own, other: rule.ailments(own))


@bug("P-HEAL-10", stories=("readers_keep_the_disk_busy",))
def a_busy_disk_counts_as_slow(patch: Patch) -> None:
    patch.setattr(lateness, "BUSY_FACTOR", 1)


@bug("P-HEAL-11", stories=("a_fault_follows_the_role",))
def the_back_off_stays_with_the_former_master(patch: Patch) -> None:
    patch.setattr(rule.Backoff, "merged", lambda self, other: self)


@bug("P-HEAL-12", stories=("a_proxy_is_cut_off",))
def the_status_ignores_fitness(patch: Patch) -> None:
    patch.setattr(replication, "fitness_problems", lambda reports, unreached: [])
