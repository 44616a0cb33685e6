"""Describes the files and folders of a store, and what the tools do with each: backup, resync and forget.

Each file that a broker writes has a row in `PARTS`, or lies in a folder that has one. All paths are relative to the store.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from fnmatch import fnmatchcase
from typing import NamedTuple

COMMIT_LOG = "commitlog"
"""The log's folder, unless storePathCommitLog names another one. It may be a link to that."""
QUEUES = "consumequeue"
KEY_INDEX = "index"
CONFIG = "config"
OWN = "trmq"
"""The folder of the files that Apache's broker does not know."""
GROUPS = "groups"
"""Has the further stores of `trmq serve --groups`, each below its number."""
NAMESRV = "namesrv"
CHECKPOINT = "checkpoint"
ABORT = "abort"
LOCK = "lock"
RESTORING = "unfinished-restore"
TOPICS = "config/topics.json"
ROLE = "trmq/role.json"
VOTE = "trmq/vote.json"
TABLES_POSITION = "trmq/tables-position"
OWN_CHECKPOINT = "trmq/checkpoint"
INVENTORY = "trmq/inventory.json"
LAST_BACKUP = "trmq/last-backup"
TAILS = "trmq/tail-*.log"
GIVEN_UP = "trmq/given-up-*.bin"
ASIDE_PREFIX = "aside-"
"""Begins the name of a folder into which resync or forget has moved parts. The date and the time follow."""

MIXED_FOLDERS = (CONFIG, OWN)
"""The folders whose entries have rows of their own. An entry without a row, such as a table of Apache's, is treated as its folder is."""
BAK = ".bak"
TEMP = "-temp"
SPARE_ENDINGS = (BAK, TEMP)
"""A start reads a file with such an ending in place of a missing one."""
UNFINISHED_ENDING = ".new"
"""The new content of a file has this ending until it is complete."""
SCRAPS = (f"*{UNFINISHED_ENDING}", ".*", "lost+found", f"{ASIDE_PREFIX}????????-??????*")
"""Patterns of names that are no part of the store, in any folder: unfinished files, hidden files, and what a tool has set aside."""


class Backup(Enum):
    """What `trmq store backup` does with a part."""

    COPIES = auto()
    COPIES_FIRST = auto()
    """The part says which changes follow the saved tables. It is right for tables that are newer than it is, but not for older ones."""
    BUILDS = auto()
    """A plain copy would not fit the other files, so the backup has a step of its own for this part."""
    SKIPS = auto()


class Resync(Enum):
    """What `trmq store resync` does with a part."""

    MOVES = auto()
    KEEPS = auto()


class Mend(Enum):
    """Where a starting broker of a group gets a small file that is damaged. A running broker writes it again from memory."""

    FROM_MEMBER = auto()
    """It is a table, which each broker of the group has."""
    FROM_COPY = auto()
    """It is this broker's own, and the inventory has a copy."""
    BY_OWNER = auto()
    """The broker can start without it, and makes it again."""


class Part(NamedTuple):
    """One kind of file or folder in a store. `path` may be a pattern."""

    path: str
    content: str
    backup: Backup
    resync: Resync
    spare: str = ""
    """The one of `SPARE_ENDINGS` with which trmq or Apache writes a second file for this part."""
    if_forgotten: str = ""
    """What follows if `trmq store forget` sets the part aside. Without this text, it takes the part only as a table."""
    shows_store: bool = False
    """A folder that has this part is a store, even without a log."""
    mend: Mend | None = None
    """Set for the small files that the inventory lists."""
    is_sealed: bool = True
    """Whether such a file ends with a checksum (`file_seal`)."""

    @property
    def paths(self) -> tuple[str, ...]:
        """Its path, and then that of its spare file."""
        return (self.path, self.path + self.spare) if self.spare else (self.path,)

    @property
    def is_top(self) -> bool:
        """Whether it lies directly in the store's folder."""
        return "/" not in self.path


REBUILT = "the next start builds it again from the log"

# Backup and resync take the top parts in the order of these rows. A backup needs the tables before the indexes. A resync takes the id and
# the vote first, so that the broker is not elected without a log. It takes the log last, so that a second run completes an interrupted one.
#
# A backup skips the files that make a broker a member of its broker group. A restored store has forgotten records and votes, so it must
# not count as the old member.
PARTS = (
    Part(
        "brokerIdentity",
        "the id from a controller",
        Backup.SKIPS,
        Resync.MOVES,
        spare=TEMP,
        if_forgotten="the controller gives this broker a new id",
        mend=Mend.FROM_COPY,
        is_sealed=False,
    ),
    # --- the tables in Apache's formats
    Part(CONFIG, "the tables that Apache's broker has too", Backup.COPIES, Resync.KEEPS, shows_store=True),
    Part(TOPICS, "topics", Backup.COPIES, Resync.KEEPS, spare=BAK, mend=Mend.FROM_MEMBER),
    Part("config/subscriptionGroup.json", "consumer groups", Backup.COPIES, Resync.KEEPS, spare=BAK, mend=Mend.FROM_MEMBER),
    Part("config/consumerOffset.json", "consumer offsets", Backup.COPIES, Resync.KEEPS, spare=BAK, mend=Mend.FROM_MEMBER),
    Part("config/delayOffset.json", "the progress of each delay level", Backup.COPIES, Resync.KEEPS, spare=BAK, mend=Mend.FROM_MEMBER),
    Part("config/topicQueueMapping.json", "the mappings of static topics", Backup.COPIES, Resync.KEEPS, spare=BAK, mend=Mend.FROM_MEMBER),
    Part("config/messageRequestMode.json", "which groups pop", Backup.COPIES, Resync.KEEPS, spare=BAK, mend=Mend.FROM_MEMBER),
    Part("config/timercheck", "the progress of timers, for Apache's broker", Backup.COPIES, Resync.KEEPS),
    # --- trmq's own tables
    Part(OWN, "trmq's own files", Backup.COPIES, Resync.MOVES),
    Part(TABLES_POSITION, "up to where the tables have the log's changes", Backup.COPIES_FIRST, Resync.MOVES, mend=Mend.BY_OWNER),
    Part(
        "trmq/topic-changes.json",
        "the changes since the topics were saved",
        Backup.COPIES_FIRST,
        Resync.KEEPS,
        spare=BAK,
        mend=Mend.FROM_MEMBER,
    ),
    Part(
        "trmq/offset-changes.json",
        "the changes since the offsets were saved",
        Backup.COPIES_FIRST,
        Resync.KEEPS,
        spare=BAK,
        mend=Mend.FROM_MEMBER,
    ),
    Part(
        "trmq/updated-config.json", "the keys that admin commands have changed", Backup.COPIES, Resync.KEEPS, spare=BAK, mend=Mend.FROM_COPY
    ),
    Part(ROLE, "the store's broker and its last role", Backup.COPIES, Resync.KEEPS, spare=BAK, mend=Mend.FROM_COPY),
    Part("trmq/users.json", "users and their policies", Backup.COPIES, Resync.MOVES, spare=BAK, mend=Mend.FROM_MEMBER),
    Part(
        "trmq/divergences.json", "where consumers may have read another log", Backup.COPIES, Resync.MOVES, spare=BAK, mend=Mend.FROM_MEMBER
    ),
    Part(
        "trmq/disputed-filters.json", "the filters of groups that disagree", Backup.COPIES, Resync.MOVES, spare=BAK, mend=Mend.FROM_MEMBER
    ),
    Part("trmq/clock.json", "the broker group's clock", Backup.COPIES, Resync.MOVES, spare=BAK, mend=Mend.BY_OWNER),
    Part(
        "trmq/pop-database",
        "the state of kvStore that the offsets include",
        Backup.COPIES,
        Resync.MOVES,
        mend=Mend.FROM_COPY,
        is_sealed=False,
    ),
    Part(
        "trmq/deleted-topics.json",
        "where the log ended at each deletion or purge",
        Backup.COPIES,
        Resync.MOVES,
        spare=BAK,
        if_forgotten="recently deleted topics and purged messages may return",
        mend=Mend.FROM_MEMBER,
    ),
    # --- trmq's files about the log
    Part(
        OWN_CHECKPOINT,
        "up to where the log and the indexes are durable",
        Backup.BUILDS,
        Resync.MOVES,
        if_forgotten="the next start ends the log at its first bad record",
    ),
    Part("trmq/checksums", "a checksum for each record", Backup.BUILDS, Resync.MOVES),
    Part("trmq/queue-ends", "each queue's offsets at the last clean stop", Backup.COPIES, Resync.MOVES),
    Part("trmq/queue-ledger", "each queue's offsets and the key index's files at the last checkpoint", Backup.SKIPS, Resync.MOVES),
    Part(
        "trmq/index-checks",
        "checksums of the queues and of the key index",
        Backup.SKIPS,
        Resync.MOVES,
        if_forgotten="the indexes are used without their checksums",
    ),
    Part("trmq/queue-starts-*", "the next offsets of queues that a full disk left without files", Backup.COPIES, Resync.MOVES),
    Part("trmq/removed", "the queues of deleted topics, until they are cleaned", Backup.SKIPS, Resync.MOVES),
    Part(TAILS, "truncated records, perhaps their only copy", Backup.COPIES, Resync.KEEPS),
    Part(GIVEN_UP, "the bytes of damaged records that an operator has given up", Backup.COPIES, Resync.KEEPS),
    Part("trmq/dropping", "marks a log that is being removed", Backup.COPIES, Resync.MOVES),
    Part(
        "trmq/lost.json",
        "marks a log that lacks records",
        Backup.COPIES,
        Resync.MOVES,
        if_forgotten="the broker gives up the damaged records, and can be elected without them",
        mend=Mend.FROM_COPY,
    ),
    # --- trmq's files about the disk
    Part(INVENTORY, "which small files the store must have, and copies of some", Backup.SKIPS, Resync.MOVES),
    Part("trmq/damage.json", "the log's damaged places, the scrubber's position, the other members", Backup.SKIPS, Resync.MOVES),
    Part("trmq/abort", "the room for `abort` while no broker runs", Backup.COPIES, Resync.MOVES),
    Part("trmq/reserve", "room for an election on a full disk", Backup.SKIPS, Resync.MOVES),
    Part("trmq/unreadable", "the last read that the disk has refused", Backup.SKIPS, Resync.MOVES),
    Part(LAST_BACKUP, "when the last good `trmq cluster backup` on this machine began", Backup.SKIPS, Resync.KEEPS),
    # --- the membership in a broker group
    Part(
        VOTE,
        "the term, the vote and the voters",
        Backup.SKIPS,
        Resync.MOVES,
        if_forgotten="the voter joins again when all others are reachable",
        mend=Mend.BY_OWNER,
    ),
    Part(
        "trmq/group.json",
        "what the broker knows of its slaves and of older records",
        Backup.SKIPS,
        Resync.MOVES,
        if_forgotten="the broker forgets its slaves, and gives up the older records that its log lacks",
        mend=Mend.FROM_COPY,
    ),
    Part("trmq/committed.json", "the place of a committed record", Backup.SKIPS, Resync.MOVES, mend=Mend.BY_OWNER),
    Part("trmq/newcomer", "marks a log from other elections", Backup.SKIPS, Resync.MOVES, mend=Mend.FROM_COPY, is_sealed=False),
    Part("trmq/rebooted", "marks a log that may have lost its tail", Backup.SKIPS, Resync.MOVES),
    Part("trmq/epochs", "a file of earlier releases, which nothing reads", Backup.COPIES, Resync.MOVES),
    Part(
        "epochFileCheckpoint",
        "the log offset at which each elected master began",
        Backup.SKIPS,
        Resync.MOVES,
        spare=BAK,
        if_forgotten="the broker no longer knows which master wrote which part of its log",
        mend=Mend.FROM_COPY,
        is_sealed=False,
    ),
    # --- the other servers of `trmq serve`
    Part(NAMESRV, "the files of the name server in the broker's process", Backup.COPIES, Resync.KEEPS),
    Part(GROUPS, "the stores of the further broker groups", Backup.BUILDS, Resync.KEEPS),
    # --- the state of Apache's features
    Part("timerlog", "Apache's log of timers", Backup.COPIES, Resync.KEEPS),
    Part("timerwheel", "Apache's index of timers", Backup.COPIES, Resync.KEEPS),
    Part(
        "kvStore",
        "Apache's database of popped messages",
        Backup.COPIES,
        Resync.KEEPS,
        if_forgotten="messages that were popped at Apache's broker and not exported do not come again",
    ),
    Part(
        "compaction",
        "Apache's logs of compaction topics",
        Backup.COPIES,
        Resync.KEEPS,
        if_forgotten="Apache's broker no longer has the older messages of its compaction topics",
    ),
    # --- the log and its indexes
    Part(QUEUES, "the consume queues", Backup.COPIES, Resync.MOVES, if_forgotten=REBUILT, shows_store=True),
    Part("batchconsumequeue", "Apache's queues of batch topics", Backup.COPIES, Resync.MOVES, if_forgotten=REBUILT),
    Part(KEY_INDEX, "the key index", Backup.COPIES, Resync.MOVES, if_forgotten=REBUILT, shows_store=True),
    Part(CHECKPOINT, "Apache's checkpoint", Backup.BUILDS, Resync.MOVES, shows_store=True),
    Part(ABORT, "marks a store that is open, or was not closed", Backup.BUILDS, Resync.MOVES, shows_store=True),
    Part(COMMIT_LOG, "the commit log", Backup.BUILDS, Resync.MOVES),
    # --- the markers of a process that works on the store
    Part(LOCK, "keeps a second broker or a tool out", Backup.SKIPS, Resync.KEEPS),
    Part(RESTORING, "marks a store that a restore has not filled yet", Backup.SKIPS, Resync.KEEPS),
)


def part_of(path: str) -> Part | None:
    """Return the row for a file or folder, or None if it has none. Unfinished files and the other `SCRAPS` have none.

    A path in the store of a further broker group gets the row that it has within that store.
    """
    names = re.sub(rf"^{GROUPS}/\d+/", "", path).split("/")
    depth = 2 if names[0] in MIXED_FOLDERS else 1
    head = "/".join(names[:depth])
    for part in PARTS:
        if any(fnmatchcase(head, pattern) for pattern in part.paths):
            return part
    return None


def is_scrap(name: str) -> bool:
    """Whether a file or folder of this name is one of the `SCRAPS`."""
    return any(fnmatchcase(name, pattern) for pattern in SCRAPS)
