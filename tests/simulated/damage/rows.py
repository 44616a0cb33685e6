"""The rows of the matrix: each kind of file in a store, and the cases in which the store has it.

Each row of `store_layout.PARTS` needs a row here, or a reason in `ABSENT`.
"""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase
from itertools import product
from typing import NamedTuple

from trmq_lab.testbed.damage import WHENS, When
from trmq_lab.testbed.harms import HARMS

MODES = ("sync-pair", "controller", "vote")
ELECTED = MODES[1:]
ROLES = ("master", "slave")
PLACES = {"first": slice(1), "middle": slice(1, 2), "last": slice(-1, None), "all": slice(None)}


class Row(NamedTuple):
    """The files whose paths match `pattern`. Of these, the damage strikes the `place` in `PLACES`."""

    pattern: str
    place: str = "all"
    modes: tuple[str, ...] = MODES
    roles: tuple[str, ...] = ROLES
    whens: tuple[When, ...] = WHENS
    harms: tuple[str, ...] = tuple(HARMS)

    @property
    def name(self) -> str:
        return self.pattern if self.place == "all" else f"{self.place} of {self.pattern}"

    def is_in(self, when: When, role: str, mode: str) -> bool:
        return when in self.whens and role in self.roles and mode in self.modes

    def matches(self, paths: list[str]) -> list[str]:
        return [path for path in paths if fnmatchcase(path, self.pattern)]

    def files(self, paths: list[str]) -> list[str]:
        """Empty unless the store has a file for each place."""
        found = self.matches(paths)
        return found[PLACES[self.place]] if self.place == "all" or len(found) > 2 else []


def each_place(pattern: str) -> list[Row]:
    return [Row(pattern, place) for place in ("first", "middle", "last")]


OPEN: tuple[When, ...] = ("running", "killed")
CLOSED: tuple[When, ...] = ("stopped",)
CHANGES = ("trmq/topic-changes.json", "trmq/offset-changes.json")
OF_MESSAGES = (
    *each_place("commitlog/*"),
    Row("trmq/checksums/*", "first"),
    Row("trmq/checksums/*", "last"),
    *each_place("consumequeue/orders/*"),
    Row("consumequeue/[!o]*"),  # the queues of the small topics, and those of delays, timers and table changes
    Row("index/*", "first"),
    Row("index/*", "last"),
    Row("trmq/queue-ledger"),
    Row("trmq/index-checks/*"),
    Row("trmq/queue-ends", whens=CLOSED),
    Row("checkpoint"),
    Row("trmq/checkpoint"),
    Row("abort", whens=OPEN),
    Row("trmq/abort", whens=CLOSED),
)
"""The log, and the files that are derived from it or describe it."""
SMALL = (
    Row("config/topics.json"),
    Row("config/subscriptionGroup.json"),
    Row("config/consumerOffset.json"),
    Row("config/delayOffset.json"),
    Row("config/topicQueueMapping.json"),
    Row("config/messageRequestMode.json"),
    Row("trmq/updated-config.json"),
    Row("trmq/role.json"),
    Row("trmq/users.json"),
    Row("trmq/deleted-topics.json"),
    Row("trmq/tables-position"),
    Row("trmq/inventory.json"),
    Row("trmq/group.json"),
    Row("*.bak"),
    Row("trmq/divergences.json"),
    *map(Row, CHANGES),
    Row("epochFileCheckpoint", modes=ELECTED),
    Row("brokerIdentity", modes=("controller",)),
    Row("trmq/vote.json", modes=("vote",)),
    Row("trmq/committed.json", modes=("vote",)),
    Row("trmq/clock.json"),
    Row("trmq/damage.json"),
    Row("trmq/reserve", modes=ELECTED),
    Row("config/timercheck", whens=CLOSED),
    Row("timerlog/*", whens=CLOSED),
    Row("lock", harms=("remove",)),  # it is empty
)
"""The tables, and the files about the broker itself. The later ones share their cases with the first: see `packed_cases`."""
ROWS = (*OF_MESSAGES, *SMALL)
OF_APACHE = "only Apache's broker writes it"
AFTER_A_LOSS = "it exists only after a fault that takes data, and damage beside that is outside the fault model"
ABSENT = {
    "trmq/disputed-filters.json": "It exists only after the members of a consumer group have had different filters.",
    "config": "each table of trmq's has a row; only Apache's broker reads the others",
    "trmq": "each file in it has a row",
    "trmq/pop-database": "it exists only beside Apache's kvStore",
    "trmq/epochs": "nothing reads it",
    "trmq/lost.json": AFTER_A_LOSS,
    "trmq/rebooted": AFTER_A_LOSS,
    "trmq/dropping": AFTER_A_LOSS,
    "trmq/newcomer": "it exists only until a store from other elections has followed a master",
    "trmq/unreadable": "it only saves time: the disk refuses the read again",
    "trmq/last-backup": "only a metric shows it, which is 0 for a file that cannot be read",
    "trmq/queue-starts-*": "it exists only after a completely full disk",
    "trmq/removed": "the cleaner removes these files unread",
    "trmq/tail-*.log": "no broker relies on it, and no other broker has a copy",
    "trmq/given-up-*.bin": "no broker reads it, and it exists only after damage without a copy",
    "namesrv": "it belongs to a name server",
    "groups": "each folder in it is a store of its own",
    "unfinished-restore": "no broker starts on a store that has it",
    **dict.fromkeys(("timerwheel", "kvStore", "compaction", "batchconsumequeue"), OF_APACHE),
}
"""The parts that no broker of the matrix has, and why."""


class Case(NamedTuple):
    """One run, in which the files of these rows get the same harm."""

    rows: tuple[Row, ...]
    harm: str
    when: When
    role: str
    mode: str

    def __str__(self) -> str:
        return f"{' + '.join(row.name for row in self.rows)}, {self.harm}, {self.when}, {self.role}, {self.mode}"


def cases() -> Iterator[Case]:
    """The matrix, with one row in each case."""
    for row in ROWS:
        yield from (Case((row,), *rest) for rest in product(row.harms, row.whens, row.roles, row.modes))


def packed_cases() -> Iterator[Case]:
    """The matrix in less than half of the runs. Each row of `OF_MESSAGES` meets small files, whose repair does not touch its own."""
    for harm, when, role, mode in product(HARMS, WHENS, ROLES, MODES):
        large, small = ([row for row in rows if harm in row.harms and row.is_in(when, role, mode)] for rows in (OF_MESSAGES, SMALL))
        yield from (Case((row, *small[at :: len(large)]), harm, when, role, mode) for at, row in enumerate(large))


def case_of(text: str) -> Case:
    return next(case for case in cases() if str(case) == text)
