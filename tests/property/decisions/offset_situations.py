"""`offset_rule` alone, in each situation that it tells apart. A seed draws all facts that must not matter in that situation.

Unless a situation says otherwise, a consumer asks for offset 8 of 10, and the queue has had other messages from offset 5 on.
"""

from __future__ import annotations

from random import Random

from hypothesis.stateful import rule

from property.decisions.driver import Driver
from property.machine import SEEDS
from trmq.broker.serving.positions import offset_rule
from trmq.broker.serving.positions.offset_rule import ACCEPT, AWAIT_HEARTBEAT, Change, Facts, Rewind
from trmq_specs.delivery import OffsetJudged

ASKED, CHANGED_AT = 8, 5
CHANGE_MS = 1_000_000
BEFORE = (1, CHANGE_MS - 1)
SINCE = (CHANGE_MS, CHANGE_MS + 1)
TEN_MINUTES_MS = 600_000
EITHER = (False, True)
USUAL = {
    **dict.fromkeys((*Facts._fields, *Change._fields), False),
    **dict.fromkeys(("is_commit", "is_slave", "own_place", "is_push", "broadcasting", "is_member", "heartbeat_may_help"), EITHER),
    "offset": ASKED,
    "subscribed_ms": (0, *BEFORE, *SINCE),
    "same": 0,
    "differs": None,
    "end": (ASKED, 10),
    "committed": (0, 2),
    "ms": CHANGE_MS,
    "age_ms": (0, TEN_MINUTES_MS, TEN_MINUTES_MS + 1),
}
"""A tuple has the values from which one is drawn."""
BEYOND = {"end": ASKED - 1, "is_slave": False}
JOB = {"own_place": False, "is_push": False, "broadcasting": False, "subscribed_ms": (0, *SINCE)}
READ_BY_GROUP = JOB | {"group_has_read": True}
EXPIRED = {"has_expired": True, "subscribed_ms": (0, *SINCE)}
DELETED = {"is_deletion": True}
NEW_MEMBER = DELETED | {"is_member": True, "broadcasting": False, "subscribed_ms": SINCE}
NEW_STORE = {"is_new_store": True, "subscribed_ms": (0, *SINCE)}
PUSHED_BEYOND = NEW_STORE | BEYOND | {"is_push": True, "broadcasting": False}
MISMATCH = {"same": 2, "differs": (5, 7), "served": EITHER, "given_out": EITHER, "client_has_read": EITHER, "has_expired": EITHER}
SITUATIONS = {
    "nothing vouches for the offset": (CHANGED_AT, {}),
    "it has read only up to the change": (CHANGED_AT, {"offset": CHANGED_AT}),
    "it has not reached the change": (4, {"offset": 4}),
    "its group has committed in this log": (6, {"committed": 6}),
    "its group is further in this log": (ASKED, {"committed": (8, 9)}),
    # --- retention has passed the change
    "a library has started since": (ASKED, EXPIRED | {"is_push": True, "broadcasting": False}),
    "a job's group is newer than that": (ASKED, EXPIRED | JOB | {"group_is_newer": True}),
    "a tool commits after that": (ASKED, EXPIRED | JOB | {"is_commit": True, "is_member": False}),
    "a job of an older group returns": (CHANGED_AT, EXPIRED | JOB | {"is_commit": False}),
    "a file of offsets returns": (CHANGED_AT, EXPIRED | {"broadcasting": True}),
    "it has run all the time": (CHANGED_AT, EXPIRED | {"subscribed_ms": BEFORE}),
    "it returns beyond the end": (CHANGED_AT, EXPIRED | BEYOND),
    "it is older than a store of long ago": (ASKED, EXPIRED | NEW_STORE | {"subscribed_ms": BEFORE}),
    # --- trails
    "its trail ends before the change": (CHANGED_AT, {"same": 3}),
    "its trail matches beyond the change": (6, {"same": 6}),
    "its trail matches up to the offset": (ASKED, {"same": (8, 9), "differs": (None, 9), "committed": (0, 9)}),
    "its trail has a later message": (ASKED, {"trail_is_newer": True, "end": (7, 10)}),
    "the change lies in its trail's gap": (CHANGED_AT, MISMATCH | {"same": (2, 5)}),
    "its trail differs before the change": (2, MISMATCH | {"differs": 4}),
    "its trail differs well after the change": (6, MISMATCH | {"same": 6, "differs": 7}),
    "its trail differs without a known change": (2, MISMATCH | {"trail_is_newer": True}),
    "it has handled less than it has fetched": (3, MISMATCH | {"offset": 3}),
    "its group has gone on in this log": (9, MISMATCH | {"committed": 9}),
    # --- the application's will
    "the offset is chosen": (ASKED, {"chosen": True}),
    "a chosen offset is beyond the end": (CHANGED_AT, BEYOND | {"chosen": True}),
    "it was chosen in the former topic": (CHANGED_AT, {"chosen": True, "chosen_too_early": True, "served": EITHER}),
    "an application asks again": (ASKED, {"repeated": True, "is_push": False}),
    "a library asks again": (CHANGED_AT, {"repeated": True, "is_push": True}),
    # --- earlier answers
    "this broker has told the offset": (ASKED, {"given_out": True, "end": (7, 10)}),
    "this connection has pulled": (ASKED, {"served": True, "is_commit": False}),
    "this connection has pulled at the master": (ASKED, {"served": True, "is_slave": False}),
    "a member with a trail has pulled": (ASKED, {"served": True, "is_slave": False, "own_place": False, "same": 3}),
    "a slave has served it, and it commits": (CHANGED_AT, {"served": True, "is_slave": True, "is_commit": True}),
    "another reader may have pulled": (CHANGED_AT, {"served": True, "own_place": True, "same": (1, 3)}),
    "it has pulled, but is beyond the end": (CHANGED_AT, BEYOND | {"served": True}),
    "this client has read since": (ASKED, {"client_has_read": True}),
    "it has read since, and a slave lags": (ASKED, {"client_has_read": True, "is_slave": True, "end": 7}),
    "it has read since, but is beyond the end": (CHANGED_AT, BEYOND | {"client_has_read": True}),
    # --- jobs, which keep their offsets in a database
    "an earlier run of the job has read": (ASKED, READ_BY_GROUP | {"is_member": True}),
    "a nameless job comes much later": (ASKED, READ_BY_GROUP | {"age_ms": TEN_MINUTES_MS + 1}),
    "a nameless one may be an old member": (CHANGED_AT, READ_BY_GROUP | {"is_member": False, "age_ms": (0, TEN_MINUTES_MS)}),
    "another reader has read": (CHANGED_AT, READ_BY_GROUP | {"own_place": True}),
    "another push consumer has read": (CHANGED_AT, READ_BY_GROUP | {"is_push": True}),
    "another broadcasting consumer has read": (CHANGED_AT, READ_BY_GROUP | {"broadcasting": True}),
    "it is older than the one that has read": (CHANGED_AT, READ_BY_GROUP | {"subscribed_ms": BEFORE}),
    # --- a topic that was created again
    "it is older than the topic": (CHANGED_AT, DELETED | {"subscribed_ms": (0, *BEFORE)}),
    "a member is newer than the topic": (ASKED, NEW_MEMBER),
    "a newer subscription has no heartbeat": (CHANGED_AT, NEW_MEMBER | {"is_member": False}),
    "a newer consumer has a file of offsets": (CHANGED_AT, NEW_MEMBER | {"broadcasting": True}),
    "the time of the deletion is unknown": (CHANGED_AT, NEW_MEMBER | {"ms": 0}),
    "a job's group is newer than the topic": (ASKED, DELETED | JOB | {"group_is_newer": True}),
    "a member has outlived its group": (CHANGED_AT, DELETED | {"group_is_newer": True, "subscribed_ms": BEFORE}),
    "a group was lost with the messages": (CHANGED_AT, {"group_is_newer": True}),
    # --- a new store
    "it is newer than the store": (ASKED, NEW_STORE),
    "it is older than the store": (CHANGED_AT, NEW_STORE | {"subscribed_ms": BEFORE}),
    "a file of offsets is beyond a new store": (CHANGED_AT, PUSHED_BEYOND | {"broadcasting": True}),
    "it pulls beyond it before its heartbeat": (CHANGED_AT, PUSHED_BEYOND | {"is_member": False, "is_commit": False}),
    "an operator has put a member there": (ASKED, PUSHED_BEYOND | {"is_member": True}),
    "a tool commits there": (ASKED, PUSHED_BEYOND | {"is_commit": True}),
    "an application asks there": (ASKED, PUSHED_BEYOND | {"is_push": False, "broadcasting": EITHER}),
}
"""Each situation has the offset from which the consumer must go on, and its facts."""
MOVES = {
    "it is inside the queue": (8, {}),
    "it is below the queue": (2, {"offset": 1}),
    "it is beyond the queue": (10, {"offset": 11, "changed_at": (None, 11)}),
    "it has not passed the change": (8, {"changed_at": (8, 9), "finished": (None, 3)}),
    "it has passed the change": (5, {"changed_at": 5, "finished": (None, 5, 6)}),
    "it would drop unhandled messages": (3, {"changed_at": 5, "finished": 3}),
    "the change has expired": (2, {"changed_at": 1}),
}
"""The same for `resume_at`, in a queue from 2 to 10."""
USUAL_MOVE = {"offset": 8, "first": 2, "end": 10, "changed_at": None, "finished": (None, 3)}


class OffsetSituations(Driver):
    IN_THE_END = {"A consumer goes back as far as its offset is in doubt": ("P-OFF-7",)}
    CLAUSES = ("P-OFF-7",)

    @rule(seed=SEEDS)
    def meet_each_situation(self, seed):
        rng = Random(seed)
        for name, (safe, given) in SITUATIONS.items():
            drawn = _drawn(rng, USUAL | given)
            self.judge(name, safe, Facts(*map(drawn.get, Facts._fields)), Change(*map(drawn.get, Change._fields)))
        for name, (safe, given) in MOVES.items():
            drawn = _drawn(rng, USUAL_MOVE | given)
            offset = offset_rule.resume_at(**drawn)
            self.events.append(OffsetJudged(name, drawn["offset"], safe, offset, is_moved=offset != drawn["offset"]))

    def judge(self, name, safe, facts, change):
        changed_at = CHANGED_AT if offset_rule.may_precede(facts, change) else None
        verdict = offset_rule.judge_offset(facts, changed_at)
        waits = verdict is AWAIT_HEARTBEAT
        if waits:
            verdict = offset_rule.judge_offset(facts._replace(heartbeat_may_help=False), changed_at)
        self.events.append(
            OffsetJudged(
                name,
                facts.offset,
                safe,
                goes_on_at=facts.offset if verdict is ACCEPT else getattr(verdict, "offset", None),
                is_moved=isinstance(verdict, Rewind),
                is_slave=facts.is_slave,
                may_wait=facts.heartbeat_may_help and not facts.is_commit,
                has_waited=waits,
            )
        )


def _drawn(rng, choices):
    return {name: rng.choice(value) if isinstance(value, tuple) else value for name, value in choices.items()}
