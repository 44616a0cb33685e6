"""Seeded bugs of the controller's rules."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.controller.decide import Rules
from trmq.controller.elect import Elector


@bug("P-CTL-1", stories=("random_requests",))
def any_check_code_gets_an_id(patch: Patch) -> None:
    rewrite(patch, Rules, "apply_id", "group.members[id].check_code != check_code", "False")


@bug("P-CTL-1", stories=("random_requests",))
def a_removed_id_is_offered_again(patch: Patch) -> None:
    rewrite(patch, Rules, "next_id", "group.next_id", "max(group.members) + 1")


@bug("P-CTL-2", stories=("random_requests",))
def any_broker_changes_the_set(patch: Patch) -> None:
    rewrite(patch, Rules, "alter", "group.master != request.master_broker_id", "False")


@bug("P-CTL-2", stories=("random_requests",))
def a_former_epoch_changes_the_set(patch: Patch) -> None:
    rewrite(patch, Rules, "alter", "group.master_epoch != request.master_epoch", "False")


@bug("P-CTL-2", stories=("random_requests",))
def a_stale_proposal_is_accepted(patch: Patch) -> None:
    rewrite(patch, Rules, "alter", "group.set_epoch != wanted.sync_state_set_epoch", "False")


@bug("P-CTL-3", stories=("random_requests",))
def a_change_keeps_the_epoch_of_the_set(patch: Patch) -> None:
    rewrite(patch, Rules, "alter", "group.set_epoch + 1", "group.set_epoch")


@bug("P-CTL-3", stories=("random_requests",))
def reported_epochs_are_ignored(patch: Patch) -> None:
    rewrite(patch, Elector, "led_by", "[group.master_epoch, *reported]", "[group.master_epoch]")


@bug("P-CTL-4", stories=("random_requests",))
def an_operator_elects_any_broker(patch: Patch) -> None:
    rewrite(patch, Elector, "may_lead", "id in self._candidates(self.group.in_sync) or", "True or")


@bug("P-CTL-4", stories=("random_requests",))
def the_longest_log_wins_in_any_epoch(patch: Patch) -> None:
    rewrite(patch, Elector, "best", "-heard[id].epoch, ", "")


@bug("P-CTL-4", stories=("random_requests",))
def a_dead_broker_is_elected(patch: Patch) -> None:
    rewrite(patch, Elector, "_heard", "self.alive(id) and ", "")
