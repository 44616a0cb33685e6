"""Contracts of the rule for consumer offsets (`trmq.broker.operations.offset_rule`), as CrossHair reads them.

Each function plays the rule's caller: it answers each `Lookup` from `disk`. The offsets and times have no bound.
"""

from __future__ import annotations

from typing import NamedTuple

from trmq.broker.operations import offset_rule as rule


class Disk(NamedTuple):
    """What the reads of `IndexFacts` would give."""

    trail_predates_takeover: bool
    offset_at_divergence: int
    offset_predates_change: bool
    offset_at_change: int


def _judged(facts: rule.Facts, disk: Disk) -> tuple[rule.Verdict, list[str]]:
    """The verdict, and the reads that led to it."""
    read: dict[str, int] = {}
    while isinstance(verdict := rule.judge_offset(facts, rule.IndexFacts(**read)), rule.Lookup):  # type: ignore[arg-type]
        name = verdict.name.lower()
        assert name not in read, "the rule asks for no fact twice, so the loop ends"
        assert facts.queue_exists
        read[name] = getattr(disk, name)
    return verdict, list(read)


def _next_offset(facts: rule.Facts, disk: Disk) -> int:
    verdict, _ = _judged(facts, disk)
    return facts.offset if verdict is rule.ACCEPT else verdict.offset


def possible(facts: rule.Facts) -> bool:
    """The invariants of `Facts`. The operator `&` costs CrossHair no branch."""
    in_range = (facts.same >= 0) & (facts.committed >= 0)
    if facts.differs is not None:
        return in_range & facts.queue_exists & (facts.same <= facts.differs)
    return in_range & (facts.queue_exists | ((facts.same == 0) & (facts.committed == 0)))


def mismatch_skips_nothing(facts: rule.Facts, disk: Disk) -> int:
    """A consumer whose trail has another message goes on at or before that message, unless its group has handled this log's.
    Only a master makes an exception for a chosen offset.

    pre: facts.differs is not None and possible(facts) and (facts.is_slave or not facts.chosen)
    post: __return__ <= max(facts.differs, facts.committed)
    post: facts.log_diverged or __return__ <= max(facts.same, facts.committed)
    """
    return _next_offset(facts, disk)


def old_member_skips_nothing(facts: rule.Facts, disk: Disk) -> int:
    """A member that subscribed before the change, has read past it elsewhere, and sends no trail, goes back to the change.

    pre: facts.differs is None and facts.same == 0 and possible(facts) and not facts.chosen
    pre: facts.in_doubt and facts.is_member and not facts.broadcasting and (facts.change_ms == 0 or facts.subscribed_ms < facts.change_ms)
    pre: not facts.served and not facts.given_out and not disk.offset_predates_change and disk.offset_at_change >= 0
    post: __return__ <= max(disk.offset_at_change, facts.committed)
    post: facts.queue_exists or __return__ <= 0
    """
    return _next_offset(facts, disk)


def filtered_reader_skips_nothing(facts: rule.Facts, disk: Disk) -> int:
    """A reader whose whole trail is older than the takeover goes back to the divergence, although the trail matches.

    pre: facts.differs is None and facts.same > 0 and possible(facts) and not facts.chosen
    pre: facts.own_place and facts.took_over and disk.trail_predates_takeover
    post: __return__ <= max(facts.same, disk.offset_at_divergence)
    """
    return _next_offset(facts, disk)


def rewind_is_bounded(facts: rule.Facts, disk: Disk) -> tuple[bool, bool, bool]:
    """No consumer goes back into what its trail proves, and no member behind its group's commit. Only that commit can raise an offset.

    pre: possible(facts)
    post: all(__return__)
    """
    offset = _next_offset(facts, disk)
    return (
        (offset >= facts.offset) | (offset >= facts.same),
        (offset >= facts.offset) | (offset >= facts.committed) | facts.broadcasting | facts.own_place,
        (offset <= facts.offset) | (offset == facts.committed),
    )


def only_a_master_rewinds(facts: rule.Facts, disk: Disk) -> rule.Verdict:
    """A slave moves no consumer, a master asks nobody, and a master leaves a chosen offset alone.

    pre: possible(facts)
    post: __return__ is rule.ACCEPT or (isinstance(__return__, rule.AskMaster) if facts.is_slave else _rewinds(facts, __return__))
    """
    return _judged(facts, disk)[0]


def _rewinds(facts: rule.Facts, verdict: rule.Verdict) -> bool:
    return isinstance(verdict, rule.Rewind) and not facts.chosen


def common_pull_reads_nothing(facts: rule.Facts, disk: Disk) -> tuple[rule.Verdict, list[str]]:
    """These offsets are accepted without a read. `check_offset` relies on the first two cases, and does not ask the rule for them.

    pre: possible(facts)
    pre: facts.offset <= facts.same or (facts.differs is None and facts.same == 0 and (facts.served or not facts.in_doubt))
    post: __return__ == (rule.ACCEPT, [])
    """
    return _judged(facts, disk)
