"""Seeded bugs of the controller's rules."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.controller.decide import Rules
from trmq.controller.elect import Elector

APACHE, TRMQ = ("controller/apache_brokers",), ("controller/trmq_brokers",)
DRILLS = ("controller/drills",)


@bug("P-CTL-1", stories=APACHE)
def any_check_code_gets_an_id(patch: Patch) -> None:
    rewrite(patch, Rules, "apply_id", "group.members[id].check_code != check_code", "False")


@bug("P-CTL-1", stories=APACHE)
def a_removed_id_is_offered_again(patch: Patch) -> None:
    rewrite(patch, Rules, "next_id", "group.next_id", "max(group.members) + 1")


@bug("P-CTL-2", stories=APACHE)
def any_broker_changes_the_set(patch: Patch) -> None:
    rewrite(patch, Rules, "alter", "group.master != request.master_broker_id", "False")


@bug("P-CTL-2", stories=APACHE)
def a_former_epoch_changes_the_set(patch: Patch) -> None:
    rewrite(patch, Rules, "alter", "group.master_epoch != request.master_epoch", "False")


@bug("P-CTL-2", stories=APACHE)
def a_stale_proposal_is_accepted(patch: Patch) -> None:
    rewrite(patch, Rules, "alter", "group.set_epoch != wanted.sync_state_set_epoch", "False")


@bug("P-CTL-3", stories=APACHE)
def a_change_keeps_the_epoch_of_the_set(patch: Patch) -> None:
    rewrite(patch, Rules, "alter", "group.set_epoch + 1", "group.set_epoch")


@bug("P-CTL-3", stories=APACHE)
def reported_epochs_are_ignored(patch: Patch) -> None:
    rewrite(patch, Elector, "led_by", "[group.master_epoch, *reported]", "[group.master_epoch]")


@bug("P-CTL-4", stories=APACHE)
def an_operator_elects_any_broker(patch: Patch) -> None:
    rewrite(patch, Elector, "may_lead", "id in self._candidates(self.group.in_sync) or", "True or")


@bug("P-CTL-4", stories=APACHE)
def the_longest_log_wins_in_any_epoch(patch: Patch) -> None:
    rewrite(patch, Elector, "best", "-heard[id].epoch, ", "")


@bug("P-CTL-4", stories=APACHE)
def a_dead_broker_is_elected(patch: Patch) -> None:
    rewrite(patch, Elector, "_heard", "self.alive(id) and ", "")


@bug("P-CTL-5", stories=TRMQ)
def a_full_master_stays(patch: Patch) -> None:
    rewrite(patch, Elector, "relief", "master.has_room is False", "False")


@bug("P-CTL-6", stories=TRMQ)
def any_member_relieves_a_full_master(patch: Patch) -> None:
    rewrite(patch, Elector, "relief", "(one.epoch, one.max_offset) == top", "True")


@bug("P-CTL-7", stories=TRMQ)
def a_rebooted_member_counts_like_the_others(patch: Patch) -> None:
    rewrite(patch, Elector, "_candidates", "if not one.rebooted", "")


@bug("P-CTL-8", stories=APACHE)
def an_election_awaits_nobody(patch: Patch) -> None:
    patch.setattr(Elector, "awaited", [])


@bug("P-CTL-8", stories=TRMQ)
def rebooted_members_are_not_compared(patch: Patch) -> None:
    rewrite(patch, Elector, "compares_until", " + COMPARE_S", "")


@bug("P-CTL-9", stories=DRILLS)
def the_first_to_ask_wins(patch: Patch) -> None:
    patch.setattr(Elector, "founder", lambda self, asker: asker)


@bug("P-CTL-10", stories=DRILLS)
def a_new_store_joins_empty(patch: Patch) -> None:
    patch.setattr(Elector, "has_joined", lambda self, id: True)


@bug("P-CTL-11", stories=DRILLS)
def an_apache_winner_keeps_the_set(patch: Patch) -> None:
    rewrite(patch, Elector, "keeps_set", " and heard.keeps_set", "")
