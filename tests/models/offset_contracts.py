"""Contracts of the rule for consumer offsets (`trmq.broker.serving.positions.offset_rule`), as CrossHair reads them.

Each function plays the rule's caller with one recorded change, whose first message has the offset `at`. With several changes the caller
takes the lowest such offset, which only makes a rewind longer. The offsets and times have no bound.
"""

from __future__ import annotations

from typing import get_type_hints

from trmq.broker.serving.positions import offset_rule as rule

# Without this, CrossHair on Python 3.15 cannot read the constructor's signature, and calls it without arguments.
rule.Facts.__new__.__annotations__ = get_type_hints(rule.Facts)


def _judged(facts: rule.Facts, change: rule.Change, at: int) -> rule.Verdict:
    return rule.judge_offset(facts, at if rule.may_precede(facts, change) else None)


def _next_offset(facts: rule.Facts, change: rule.Change, at: int) -> int:
    """Where the consumer goes on, at the latest after its heartbeat."""
    verdict = _judged(facts._replace(heartbeat_may_help=False), change, at)
    return facts.offset if verdict is rule.ACCEPT else verdict.offset


def possible(facts: rule.Facts) -> bool:
    """The invariants of `Facts`. The operator `&` costs CrossHair no branch."""
    in_range = (facts.same >= 0) & (facts.committed >= 0)
    return in_range if facts.differs is None else in_range & (facts.same <= facts.differs)


def no_change_no_doubt(facts: rule.Facts) -> rule.Verdict:
    """Without a recorded change, and without a trail that proves one, no pull waits or is moved, and no commit is lowered.

    pre: possible(facts) and facts.differs is None
    post: __return__ is rule.ACCEPT
    """
    return rule.judge_offset(facts, None)


def new_store_needs_evidence(facts: rule.Facts, change: rule.Change, at: int) -> rule.Verdict:
    """A new store doubts only an older subscription, or a push consumer that has read beyond the queue's end.

    pre: possible(facts) and facts.differs is None and change.is_new_store
    pre: (facts.subscribed_ms == 0 or facts.subscribed_ms >= change.ms) and (not facts.is_push or facts.offset <= facts.end)
    post: __return__ is rule.ACCEPT
    """
    return _judged(facts, change, at)


def checked_once(facts: rule.Facts, change: rule.Change, at: int) -> rule.Verdict:
    """A client that has read since the change is not doubted again: on any connection, and at any broker.

    pre: possible(facts) and facts.differs is None and change.client_has_read and facts.offset <= facts.end
    post: __return__ is rule.ACCEPT
    """
    return _judged(facts, change, at)


def insisting_wins(facts: rule.Facts, change: rule.Change, at: int) -> rule.Verdict:
    """An application gets each offset of the queue that it has chosen, or for which it asks again.

    pre: possible(facts) and facts.offset <= facts.end
    pre: (facts.chosen and not facts.chosen_too_early) or (facts.repeated and not facts.is_push)
    post: __return__ is rule.ACCEPT
    """
    return _judged(facts, change, at)


def mismatch_skips_nothing(facts: rule.Facts, change: rule.Change, at: int) -> int:
    """A consumer whose trail has another message goes on at or before that message, unless its group has handled this log's.

    pre: facts.differs is not None and possible(facts) and not facts.chosen and not facts.repeated
    post: __return__ <= max(facts.differs, facts.committed)
    """
    return _next_offset(facts, change, at)


def old_consumer_is_doubted(facts: rule.Facts, change: rule.Change) -> bool:
    """A consumer without a trail is doubted, if nothing shows that it has read here since the change. Another member's reading shows
    that for no push or broadcasting consumer, and for none that is older than the change.

    pre: facts.differs is None
    pre: not (change.trail_is_newer | change.client_has_read)
    pre: not change.has_expired or (not change.is_new_store and (facts.broadcasting or 0 < facts.subscribed_ms < change.ms))
    pre: not (change.group_has_read | change.group_is_newer) or facts.is_push or facts.broadcasting or 0 < facts.subscribed_ms < change.ms
    pre: not change.is_deletion or facts.broadcasting or not facts.is_member or facts.subscribed_ms < change.ms
    pre: not change.is_new_store or 0 < facts.subscribed_ms < change.ms
    post: __return__
    """
    return rule.may_precede(facts, change)


def old_consumer_skips_nothing(facts: rule.Facts, at: int) -> int:
    """Such a consumer goes back to the change. These are two proofs, because in one their paths would multiply.

    pre: facts.differs is None and facts.same == 0 and possible(facts) and at >= 0
    pre: not (facts.chosen | facts.repeated | facts.served | facts.given_out)
    post: __return__ <= max(at, facts.committed)
    """
    verdict = rule.judge_offset(facts._replace(heartbeat_may_help=False), at)
    return facts.offset if verdict is rule.ACCEPT else verdict.offset


def beyond_the_end_skips_nothing(facts: rule.Facts, change: rule.Change, at: int) -> int:
    """After a loss or a deletion, a master takes no offset beyond the queue's end for one of this log, whoever has been checked.

    pre: facts.differs is None and facts.same == 0 and facts.offset > facts.end and 0 <= at <= facts.end
    pre: 0 <= facts.committed <= facts.end and not (facts.is_slave | facts.given_out)
    pre: not (change.trail_is_newer | change.is_new_store)
    post: __return__ == max(at, facts.committed)
    """
    return _next_offset(facts, change, at)


def filtered_reader_skips_nothing(facts: rule.Facts, change: rule.Change, at: int) -> int:
    """A reader whose whole trail is older than a loss goes back to it, although the trail matches and its connection was served.

    pre: facts.differs is None and facts.same > 0 and facts.own_place and facts.committed == 0
    pre: not (facts.chosen | facts.repeated | facts.given_out | facts.is_member)
    pre: not (change.has_expired | change.trail_is_newer | change.client_has_read | change.is_new_store)
    post: __return__ <= max(facts.same, at)
    """
    return _next_offset(facts, change, at)


def rewind_is_bounded(facts: rule.Facts, at: int | None) -> tuple[bool, bool, bool]:
    """No consumer goes back into what its trail proves, or behind its group's commit. Only that commit can raise an offset.

    pre: possible(facts) and not facts.heartbeat_may_help
    post: all(__return__)
    """
    verdict = rule.judge_offset(facts, at)
    offset = facts.offset if verdict is rule.ACCEPT else verdict.offset
    return (
        (offset >= facts.offset) | (offset >= facts.same),
        (offset >= facts.offset) | (offset >= facts.committed),
        (offset <= facts.offset) | (offset == facts.committed),
    )


def only_a_master_rewinds(facts: rule.Facts, at: int | None) -> rule.Verdict:
    """A slave moves no consumer, a master asks nobody, and no commit waits.

    pre: possible(facts)
    post: __return__ is rule.ACCEPT or isinstance(__return__, rule.AskMaster) == facts.is_slave
    post: __return__ is not rule.AWAIT_HEARTBEAT or not facts.is_commit
    """
    return rule.judge_offset(facts, at)


def shortcuts_are_right(facts: rule.Facts, at: int | None) -> rule.Verdict:
    """`offset_check` accepts these offsets without asking the rule.

    pre: possible(facts)
    pre: facts.offset <= facts.same or (facts.differs is None and facts.served and facts.offset <= facts.end)
    pre: facts.offset <= facts.same or not facts.is_slave | facts.own_place | facts.chosen_too_early
    post: __return__ is rule.ACCEPT
    """
    return rule.judge_offset(facts, at)
