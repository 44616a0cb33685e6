"""# Owed messages

A message is *owed* to each consumer group that subscribes to its topic, until that group has finished it. A group subscribes from its
first heartbeat, pop or commit for the topic on, also while it is stopped. The broker deletes no owed message, at any age and on any disk.
When its disk fills, it deletes finished messages, and then refuses new sends.

All topics of a broker share one commit log, so one old message could keep all later files. The master therefore copies a few old messages
forward to the end of the log. They keep their offsets and their ids.

Apache's broker deletes a file when it is old or the disk is full, whether its messages were read or not (ref:store#8, ref:features#6).

**Not promised**:

- No message is owed to a reader, to a broadcasting group, or to `trmq consume` without a group. These keep their positions themselves. A
  topic without a group keeps its messages for its retention time.
- A message of a lite topic is owed only for the broker's retention time, because a client subscribes only while it is connected.
- No message of the trace topic is owed to anybody.
- A message is not owed to a group whose push consumers have all been running without its topic for a minute.
- A message that is older than its topic's own retention time (`--keep`) is owed only to the groups of `--until-read` (P-KEEP-1).
- A group that has subscribed only at another broker group is owed nothing on a full disk if this master has not reached that broker group
  since it began, or if that broker group runs Apache RocketMQ.
- A master that runs Apache RocketMQ, or trmq before 0.6, deletes unread messages, and its slaves follow it.
"""

from __future__ import annotations

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import History
from trmq_specs.history.event import FeatureEvent, event

SOURCE = "ref:store#8"
RESUMES_S = 60.0


@event
class Owed(FeatureEvent):
    """A send was answered with SEND_OK, and `group` had subscribed to its topic before. `kind` says what the group does with it."""

    at: float
    id: int
    group: str
    kind: str


@event
class Finished(FeatureEvent):
    """The group has got this message for the last time that it asks for: it has handled it, or an operator has read its dead letter."""

    at: float
    id: int
    group: str


@event
class CaughtUp(FeatureEvent):
    """The faults are over, and all groups have had time to read what the brokers have for them."""

    at: float


@event
class SentLater(FeatureEvent):
    """A producer has tried from `began` until `at` to send a message, while the groups of its topic kept up."""

    began: float
    at: float
    is_accepted: bool


class Ledger:
    """Model: each acknowledged message is a debt to each group of its topic. Only that group settles it; no age and no disk does."""

    def __init__(self, history: History) -> None:
        self.debts = [each for each in history.events if isinstance(each, Owed)]
        self._finished = {(each.id, each.group) for each in history.events if isinstance(each, Finished)}

    def is_settled(self, debt: Owed) -> bool:
        return (debt.id, debt.group) in self._finished


@clause(
    "P-OWED-1",
    "Neither its age nor a full disk deletes an acknowledged message before each consumer group that subscribes to its topic has finished "
    "it. The same holds for a message that waits for its delay level or for its retry, for a popped message without an ack, and for a "
    "dead letter. Exception: an operator may release messages, by a purge, a reset, a deletion, or a retention time of the topic. "
    "Exception: a fault may destroy every copy of a message (P-LOSS-1).",
    source=SOURCE,
    kind="eventually",
    mutants=(
        "stopped_groups_are_owed_nothing",
        "dead_letters_expire",
        "delayed_messages_keep_no_file",
        "a_pop_finishes_a_message",
        "a_new_role_forgets_carried_messages",
    ),
    upstream="deletes files by their age, and on a full disk, whether their messages were read or not",
    modes=FEATURE_MODES,
    visible="client",
)
def owed_is_kept(history: History) -> Witnesses:
    if not any(isinstance(each, CaughtUp) for each in history.events):
        return
    ledger = Ledger(history)
    for debt in ledger.debts:
        yield debt, ledger.is_settled(debt)


@clause(
    "P-OWED-2",
    "While the consumer groups keep up and the faults are over, each broker group accepts a send within a minute, without an operator. "
    "That holds however often the producers fill the disk, and although old dead letters and a few old messages of a stopped group are "
    "still owed. Exception: the broker copies old messages forward only while they take at most half of the files that it frees, and at "
    "most 500,000 of them.",
    source=SOURCE,
    kind="eventually",
    mutants=("old_messages_keep_the_whole_log",),
    upstream="accepts sends by deleting unread messages",
    modes=FEATURE_MODES,
    visible="client",
)
def sends_resume(history: History) -> Witnesses:
    for each in history.events:
        if isinstance(each, SentLater):
            yield each, each.is_accepted and each.at <= each.began + RESUMES_S
