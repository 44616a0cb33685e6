"""One store through several lives: what it syncs and truncates, and what a start finds after a crash in any disk call.

A step is one life on the rig of `chaos/store_faults`. Each operation in it is the name of one of the rig's methods, with its arguments.
Flushes and checkpoints run in the background, so they overlap with the operations that follow.
"""

from __future__ import annotations

from errno import EIO, ENOSPC, EXDEV

import attrs
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from chaos.store_faults.lab import SMALL
from chaos.store_faults.roles import RoleRig
from property.machine import SEEDS, Machine, held
from trmq.errors import TrmqError
from trmq.log.check.check import check_store
from trmq_specs import STORE
from trmq_specs.clause import Verdict
from trmq_specs.history import History, StartRefused, StoreSnapshot
from trmq_specs.store.recovery import LifeEnded, TruncationBegan

APPENDS = [("send", 1), ("send", 2), ("send", 5), ("send", 3, 40, False), ("send", 2, 300, False), ("batch", 3)]
SYNCS = [("flush",), ("checkpoint",), ("begin_flush",), ("begin_checkpoint",), ("save_queues",), ("sleep", 0.03), ("sleep", 0.6)]
SLAVE = [
    ("copy", count, dispatched, (), then)
    for count, dispatched in ((2, 1000), (7, 1))
    for then in ((), (("checkpoint",),), (("truncate", 1),), (("begin_checkpoint",), ("truncate", 4)))
]
TRUNCATIONS = [("truncate", count) for count in (0, 1, 2, 4, 9)]
OTHERS = [
    *(("hold_dispatch",), ("release_dispatch",), ("slow_syncs", 0.02), ("pull_new",), ("pull_all",), ("view",), ("query",), ("sleep", 6)),
    *(("idle",), ("clean",), ("save_config",), ("refuse",), ("no_space", 1), ("no_space", 3), ("no_sync",), ("stall",)),
    ("fail", ("rename", EXDEV, "abort")),  # the folder `trmq` is on another file system
]
LAGGING = [
    [("send", 3, 40, False), ("checkpoint",)],
    [("hold_dispatch",), ("send", 2), ("flush",), ("send", 2), ("flush",), ("send", 2), ("flush",), ("checkpoint",)],
    [("flush",), ("hold_dispatch",), ("send", 3, 40, False), ("checkpoint",), ("release_dispatch",), ("checkpoint",)],
    [("copy", 5, 1000, (("checkpoint",), ("fuse", 1)))],
    [("copy", 7, 1, (("flush",), ("checkpoint",), ("fuse", 1)))],
]
"""Checkpoints of a master and of a slave, while the flush or dispatch is behind the log's end."""
FAILURES = [
    *(("read", EIO, path) for path in ("consumequeue/*", "index/*")),
    *(("write", ENOSPC, path) for path in ("trmq/checkpoint", "consumequeue/*", "index/*")),
    ("sync", EIO, "commitlog/*"),
]
FAILING_TRUNCATIONS = [("truncate", 3, failure) for failure in FAILURES]


def one_of(*kinds):
    """Each kind is equally likely."""
    return st.sampled_from([op for kind in kinds for op in kind * (48 // len(kind))])


WORK = st.lists(one_of(APPENDS, APPENDS, APPENDS, SYNCS, SYNCS, SLAVE, TRUNCATIONS, OTHERS, OTHERS), min_size=2, max_size=8)
CRASHES = st.sampled_from([("power", None), ("power", "none"), ("power", "random"), ("kill", None)])
"""How the process ends, and which unsynced writes the disk keeps."""
WHILE_THE_LOG_GROWS = ("P-LOG-3", "P-FLUSH-3", "P-REC-1", "P-REC-2", "P-REC-3", "P-CQ-4", "P-CQ-7")
"""These clauses judge each stretch between two truncations. P-REC-10 judges the step from one stretch to the next."""
FROM_START_TO_START = ("P-REC-6",)
"""The look that begins a stretch may be that of a running store, which also knows empty queues without files."""


def stretches(history):
    """The parts of a history without a truncation. Each but the first begins with a look at the whole store."""
    parts, is_truncating = [[]], False
    for event in history.events:
        if isinstance(event, TruncationBegan):
            is_truncating = True
        elif is_truncating and isinstance(event, StoreSnapshot):
            parts, is_truncating = [*parts, [event]], False
        elif not is_truncating:
            parts[-1].append(event)
    return [tuple(part) for part in parts]


def _failed_calls(disk):
    return disk.struck["io-error"] + disk.struck["disk-full"]


class OneStore(Machine):
    ALWAYS = {
        "What is called flushed is on the disk": ("P-FLUSH-1", "P-FLUSH-2", "P-FLUSH-3", "P-FLUSH-6"),
        "A start finds every record that was promised": ("P-REC-1", "P-REC-2", "P-REC-3", "P-REC-11"),
        "A store stops only after a fault": ("P-REC-12",),
        "A truncation removes the tail, and only the tail": ("P-REC-5", "P-REC-10"),
        "The queues and the key index match the log": ("P-REC-7", "P-CQ-1", "P-CQ-2", "P-IDX-1", "P-IDX-2"),
    }
    IN_THE_END = {"Each put is answered, flushed and dispatched in time": ("P-FLUSH-4", "P-FLUSH-5", "P-CQ-4")}
    CLAUSES = STORE

    rig = None

    @initialize(seed=SEEDS, sync_flush=st.booleans(), write_back_bytes=st.sampled_from([SMALL.write_back_bytes, 700]))
    def start(self, seed, sync_flush, write_back_bytes):
        self.rig = RoleRig(seed, sync_flush=sync_flush, config=attrs.evolve(SMALL, write_back_bytes=write_back_bytes))

    @rule(work=WORK, at_once=st.booleans(), crash=st.none() | CRASHES)
    def close(self, work, at_once, crash):
        """`at_once`: without waiting for the answers."""
        if not self.live(work, "close at once" if at_once else "close") or crash:
            self.end_with(*crash or ("kill", None))

    @rule(work=WORK, crash=CRASHES)
    def crash(self, work, crash):
        self.live(work, "leave")
        self.end_with(*crash)

    @rule(work=WORK, last=one_of(APPENDS, SYNCS, SLAVE), call=st.integers(1, 40), crash=CRASHES)
    def crash_in_a_disk_call(self, work, last, call, crash):
        """The call belongs to the operation `last`, or to the close after it."""
        self.live([*work, ("fuse", call), last], "close")
        self.end_with(*crash)

    @rule(work=WORK, lagging=st.sampled_from(LAGGING), crash=CRASHES)
    def crash_after_a_checkpoint(self, work, lagging, crash):
        self.crash([*work, *lagging], crash)

    @rule(work=WORK, truncation=one_of(TRUNCATIONS), call=st.integers(1, 40), crash=CRASHES)
    def crash_in_a_truncation(self, work, truncation, call, crash):
        """The call belongs to the truncation, or to the appends after it."""
        self.live([*work, ("flush",), ("fuse", call), truncation, ("send", 3), ("flush",)], "leave")
        self.end_with(*crash)

    @rule(work=WORK, truncation=one_of(TRUNCATIONS, FAILING_TRUNCATIONS), sends=st.integers(0, 4), crash=CRASHES)
    def close_and_return_to_truncate(self, work, truncation, sends, crash):
        """A former master. It has opened none of its queues when it truncates."""
        self.close(work, False, None)
        self.rig.start_unseen()
        self.live([truncation, ("send", sends), ("flush",)], "leave")
        self.end_with(*crash)

    @rule(work=WORK, count=st.sampled_from([1, 2, 4]), crash=CRASHES)
    def return_to_truncate_a_damaged_tail(self, work, count, crash):
        """The queues of the tail are closed, and its first record no longer says which they are."""
        self.close([*work, ("send", 5)], False, None)
        self.rig.start_unseen()
        self.live([("truncate", count, None, True), ("send", 3), ("flush",)], "leave")
        self.end_with(*crash)

    @rule(work=WORK, truncation=one_of(FAILING_TRUNCATIONS), crash=CRASHES)
    def fail_a_truncation(self, work, truncation, crash):
        self.live([*work, ("flush",), ("checkpoint",), truncation, ("send", 2)], "close")
        self.end_with(*crash)

    @rule(work=WORK, folder=st.sampled_from(["consumequeue", "index"]), crash=st.none() | CRASHES)
    def lose_an_index(self, work, folder, crash):
        """The next start builds it again."""
        self.close(work, False, None)
        self.live([("send", 5), ("flush",), ("checkpoint",)], "leave" if crash else "close")
        self.end_with(*crash or ("kill", None))
        self.rig.lose(folder)
        self.live([("query",)], "close")

    @rule(call=st.integers(1, 30), crash=CRASHES)
    def crash_in_a_start(self, call, crash):
        self.rig.disk.fuse = call
        self.live([], "leave")
        self.end_with(*crash)

    def heal(self):
        if self.rig is not None:
            self.live([("query",), ("send", 2), ("idle",)], "close")
            self.live([], "close")
            report = check_store(self.rig.disk.clone(), index_layout=(SMALL.index_slots, SMALL.index_entries))
            assert report.ok, f"`trmq store check` finds {report.findings}"

    def live(self, work, end):
        """False if the store stopped by itself, or crashed. It may stop only after a disk call has failed."""
        disk = self.rig.disk
        failures = _failed_calls(disk)
        try:
            ended = self.rig.live(work, end=end)
        except* (TrmqError, OSError) as errors:
            # A rename to another file system is no fault of the disk.
            is_of_rename = errors.subgroup(lambda error: getattr(error, "errno", None) == EXDEV) is not None
            self.judge_life(repr(errors.exceptions), had_fault=_failed_calls(disk) > failures and not is_of_rename)
            raise
        if not ended and isinstance(self.rig.events[-1], StartRefused):
            held(self.final_verdict())
        self.judge_life("" if ended else "the store stopped", had_fault=disk.dead or _failed_calls(disk) > failures)
        return ended

    def judge_life(self, error, had_fault):
        self._witnesses.update(held(Verdict().judge(History((LifeEnded(error, had_fault),)), ["P-REC-12"])).witnesses)

    def end_with(self, how, kept):
        self.rig.crash(how, variant=len(self.rig.events), kept=kept)

    def history(self):
        return History(()) if self.rig is None else self.rig.history()

    def final_verdict(self):
        history = self.history()
        verdict = Verdict().judge(history, [id for id in self.CLAUSES if id not in WHILE_THE_LOG_GROWS + FROM_START_TO_START])
        for stretch in stretches(history):
            verdict.judge(History(stretch, history.sync_flush), WHILE_THE_LOG_GROWS)
            verdict.judge(History(stretch[1:], history.sync_flush), FROM_START_TO_START)
        return verdict
