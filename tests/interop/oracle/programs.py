"""Programs of the official clients' public calls, and Hypothesis's strategy for them.

A program has a topic and a consumer group of its own, one producer, and at most one consumer at a time. It is written as
"java-5: topic 2; send sync 0 3 A; open assign * last; seek 0 2; poll". `play.py` says what each step does.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

import attrs
import hypothesis
from hypothesis import strategies as st

LISTENERS = ("push", "orderly", "broadcast", "pop", "fifo")
PLAIN, LITE_PULL = ("plain", "bare"), ("assign", "subscribe")
KINDS = {
    "java-5": ("push", "orderly", "broadcast", "pop", *PLAIN, *LITE_PULL),
    "java-4": ("push", "orderly", "broadcast", *PLAIN, *LITE_PULL),
    "go": ("push", "orderly", "broadcast", "poller"),
    "grpc": ("push", "fifo", "simple"),
}
"""Client -> its kinds of consumer."""
CLIENTS = tuple(KINDS)
TRANSACTIONS = ("commit", "rollback", "checked")
_REMOTING_WAYS = ("sync", "async", "oneway", "batch", "delayed", "failing", "poison", *TRANSACTIONS)
WAYS = {
    "java-5": (*_REMOTING_WAYS, "selector", "timer"),
    "java-4": (*_REMOTING_WAYS, "selector"),
    "go": _REMOTING_WAYS,
    "grpc": ("sync", "async", "fifo", "timer", "failing", "poison", "commit", "rollback"),
}
"""Client -> its ways to send. A listener fails a "failing" message once, and a "poison" message each time."""
ONE_AT_A_TIME = ("delayed", "timer", "failing", "poison", *TRANSACTIONS)
VALUES = {
    "COUNT": ("1", "2", "3", "5"),
    "OFFSET": ("0", "1", "2", "3", "4", "5", "6", "50"),
    "LIMIT": ("32", "1", "2"),
    "TAG": ("A", "B"),
    "FILTER": ("*", "*", "A", "A||B", "sql"),
    "START": ("last", "first"),
    "TIME": ("0", "1", "2", "3", "9"),
    "QUEUES": ("2", "1", "4"),
    "PERM": ("6", "4", "2"),
    "FLAG": ("1", "0"),
}
"""A placeholder -> its values. TIME n is the moment before the program's send number n, counted from 0, or the future."""
SEND, OPEN = "send WAY QUEUE COUNT TAG", "open KIND FILTER START"
PULLS = ("pull QUEUE OFFSET LIMIT", "longPull QUEUE OFFSET LIMIT", "commit QUEUE OFFSET", "committed QUEUE")
SEEKS = ("poll", "seek QUEUE OFFSET", "seekToEnd QUEUE", "commitPolled", "commit QUEUE OFFSET", "committed QUEUE")
CALLS = dict.fromkeys(PLAIN, PULLS) | dict.fromkeys(LITE_PULL, SEEKS) | dict.fromkeys(LISTENERS, ())
CALLS |= {"poller": ("poll", "pull QUEUE OFFSET LIMIT", "commit QUEUE OFFSET"), "simple": ("poll", "ack", "release")}
"""A kind of consumer -> its calls."""
QUERIES = ("ends QUEUE", "search QUEUE TIME", "query TAG", "progress", "clone", "members")
MOVES = ("setOffset QUEUE OFFSET", "reset TIME", "resetQueue QUEUE OFFSET")
CHANGES = ("queues QUEUES", "perm PERM", "enable FLAG", "newGroup FLAG", "newTopic", "newProducer")
RESTARTS = ("restart broker", "restart proxy")
STEPS_MAX = 9


class Program(NamedTuple):
    client: str
    steps: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> Program:
        client, _, steps = text.partition(": ")
        return cls(client, tuple(steps.split("; ")))

    def __str__(self) -> str:
        return f"{self.client}: {'; '.join(self.steps)}"

    @property
    def restart(self) -> str:
        return next((step for step in self.steps if step in RESTARTS), "")

    def has(self, *beginnings: str) -> bool:
        return any(step.startswith(beginnings) for step in self.steps)

    @property
    def is_steady(self) -> bool:
        state = State(self.client)
        return all(state.take(step) for step in self.steps)


@attrs.define
class State:
    """Enough of a program's past to leave out the steps whose answer depends on a race or a die in the client, at any broker."""

    client: str
    kind: str = ""
    """That of the running consumer."""
    queues: int = 0
    had_several_queues: bool = False
    has_popped: bool = False
    has_offsets: bool = False
    """Whether the running consumer has offsets in its memory, which it writes to the broker every five seconds."""
    filter: str = ""
    tags: dict[str, str] = attrs.Factory(dict)
    """Queue -> the tags of its messages."""
    set_beyond_the_end: set[str] = attrs.Factory(set)
    """The queues in which the group has got an offset that was beyond their end."""

    @property
    def skipping(self) -> list[str]:
        """The queues that end with a message that the consumer skips. Apache's offset passes that at some time within five seconds."""
        skips = self.kind in ("push", "orderly", "poller", "broadcast") and self.filter in ("A", "sql")
        return [queue for queue, tags in self.tags.items() if skips and tags.endswith("B")]

    def take(self, step: str) -> bool:
        """Whether the step is steady here. If so, the state is then the one after it."""
        verb, *words = step.split()
        if is_steady := self.allows(verb, words):
            self.note(step)
        return is_steady

    def note(self, step: str) -> None:
        verb, *words = step.split()
        if verb in ("topic", "queues"):
            self.queues = int(words[0])
            self.had_several_queues |= self.queues > 1
        elif verb in ("open", "close"):
            self.kind, self.filter = words[:2] or ("", "")
            self.has_offsets = self.kind not in ("", *PLAIN)
            self.has_popped |= self.kind == "pop" or (self.client == "grpc" and bool(self.kind))
        elif verb == "send" and words[0] != "rollback":
            self.tags[words[1]] = self.tags.get(words[1], "") + words[3] * int(words[2])
        elif verb in ("commit", "setOffset", "resetQueue") and int(words[1]) > len(self.tags.get(words[0], "")):
            self.set_beyond_the_end.add(words[0])
        elif verb == "newTopic":
            self.tags.clear()
        self.has_offsets |= verb in ("commit", "committed")

    def allows(self, verb: str, words: list[str]) -> bool:
        is_java, is_grpc = self.client.startswith("java"), self.client == "grpc"
        commits_by_itself = self.kind in (*LISTENERS, "poller")
        match verb:
            case "send":
                client_chooses_the_queue = is_grpc or (is_java and words[0] in TRANSACTIONS)
                return int(words[1]) < self.queues and not (client_chooses_the_queue and self.had_several_queues)
            case "open" if words[0] in PLAIN and words[1] == "sql":  # the client refuses SQL92 until a heartbeat has been answered
                return words[0] == "plain" and not self.kind and not self.has_popped
            case "open":  # Apache's broker moves the offset of a group that pops only seconds later
                return not self.kind and (is_grpc or words[0] == "pop" or not self.has_popped)
            case "close":
                return bool(self.kind) and not self.skipping
            case "longPull" if self.filter == "sql":
                return False
            case "pull" if self.kind == "poller":  # at the end of a queue it waits for 20 s
                return int(words[1]) != len(self.tags.get(words[0], ""))
            case "commit" if self.kind == "poller":  # it overwrites a greater offset when its held pull ends, which Apache delays
                return int(words[1]) <= len(self.tags.get(words[0], ""))
            case "pull" | "longPull" | "commit" | "committed" | "poll" | "seek" | "seekToEnd" | "commitPolled" | "ack" | "release":
                return any(call.split()[0] == verb for call in CALLS.get(self.kind, ()))
            case "restart":  # Go's poller keeps such an offset, unless a rebalance comes before its next heartbeat
                return not (self.kind == "poller" and self.set_beyond_the_end)
            case "ends" | "search" | "query":
                return is_java
            case "progress" | "clone":
                return not commits_by_itself and not self.has_popped
            case "members":  # a plain pull consumer sends its first heartbeat at some later time
                return not is_grpc and self.kind not in (*PLAIN, "assign")
            case "reset" if self.kind in ("push", "orderly"):
                return words[0] == "0"
            case "setOffset" | "reset" | "resetQueue" | "newGroup" | "newTopic":
                return not self.has_offsets and not self.has_popped
            case "queues" | "perm" | "enable":  # a running consumer learns of it at the next poll of its route
                return not is_grpc and self.kind in ("", *PLAIN)
        return True


@st.composite
def programs(draw: st.DrawFn, client: str, restart: str) -> Program:
    """The dice are one draw: with many small draws, Hypothesis makes families of programs that differ in one word."""
    dice = draw(st.randoms(use_true_random=True))
    values = VALUES | {"KIND": KINDS[client], "WAY": WAYS[client]}
    state, steps = State(client), []
    has_only_transactions = client == "grpc" and dice.random() < 0.15

    def add(*templates: str) -> None:
        values["QUEUE"] = ["0"] * 16 + ["1"] * (8 if state.queues > 1 else 1)
        words = [dice.choice(values.get(word, [word])) for word in dice.choice(templates).split()]
        for queue in state.skipping * (words == ["close"]):
            add(f"send sync {queue} 1 A")
        if words[0] == "send" and has_only_transactions:
            words[1] = dice.choice(TRANSACTIONS)
        if words[0] == "send" and words[1] in ONE_AT_A_TIME:
            words[3] = "1"
        if state.take(step := " ".join(words)):
            steps.append(step)

    add("topic 1" if client == "grpc" else dice.choice(["topic 1", "topic 2"]))
    add("send sync 0 COUNT TAG", "send sync 0 5 A", SEND)
    length = len(steps) + draw(st.integers(3, STEPS_MAX))
    restart_at = dice.randrange(len(steps) + 1, length)
    while len(steps) < length or (restart and restart not in steps):
        if restart and restart not in steps and len(steps) >= restart_at:
            add(restart if state.allows("restart", []) else "close")
            continue
        consumer_steps = [*CALLS[state.kind] * 2, SEND, "close"] if state.kind else [OPEN]
        add(*dice.choices([consumer_steps, [SEND], QUERIES, MOVES, CHANGES], [8, 3, 2, 2, 2])[0])
    for ending in ("send sync 0 1 A", "poll", "close", "progress"):
        add(ending)
    return Program(client, tuple(steps))


def draw(seed: int, count: int, clients: tuple[str, ...] = CLIENTS, restart: str = "") -> list[Program]:
    """`count` different programs. The clients take turns."""
    each = [_draw(f"{seed} {client} {restart}", programs(client, restart), math.ceil(count / len(clients))) for client in clients]
    return [program for turn in zip(*each, strict=True) for program in turn][:count]


def with_restarts(seed: int, count: int, clients: tuple[str, ...], share: float) -> list[Program]:
    """`count` programs, of which this share has a restart."""
    each = round(count * share / len(RESTARTS))
    restarting = [program for restart in RESTARTS for program in draw(seed, each, clients, restart)]
    return draw(seed, count - len(restarting), clients) + restarting


def _draw(seed: str, strategy: st.SearchStrategy[Program], count: int) -> list[Program]:
    """Hypothesis only draws. It would play and shrink one program at a time, and a program mostly waits."""
    found: dict[Program, None] = {}

    @hypothesis.seed(seed)
    @hypothesis.settings(max_examples=4 * count + 10, database=None, deadline=None, phases=[hypothesis.Phase.generate])
    @hypothesis.given(strategy)
    def collect(program: Program) -> None:
        found[program] = None

    if count:
        collect()
    return list(found)[1 : count + 1]  # the first example is the same for every seed


def shorter(program: Program) -> Iterator[Program]:
    """The steady programs that lack one step, or two in a row. The first and the last step stay."""
    for size in (2, 1):
        for at in range(1, len(program.steps) - size):
            if (candidate := program._replace(steps=program.steps[:at] + program.steps[at + size :])).is_steady:
                yield candidate
