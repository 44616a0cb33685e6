"""The deliberate differences. Each excuse names a row of the table in docs/from-apache.md, and has a program that shows it."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple

from support.manual_pages import section

from .programs import Program, State


class Difference(NamedTuple):
    """The answers to the last step of the program."""

    program: Program
    apache: Any
    trmq: Any

    def __str__(self) -> str:
        return f'"{self.program}"\n    Apache: {_shown(self.apache)}\n    trmq:   {_shown(self.trmq)}'

    @property
    def verb(self) -> str:
        return self.program.steps[-1].split()[0]

    @property
    def words(self) -> list[str]:
        return self.program.steps[-1].split()[1:]

    @property
    def state(self) -> State:
        state = State(self.program.client)
        for step in self.program.steps:
            state.note(step)
        return state

    @property
    def queue_size(self) -> int:
        """Of the queue that the last step names."""
        return len(self.state.tags.get(self.words[0], ""))


def _shown(answer: Any) -> str:
    if isinstance(answer, list):
        return f"[{', '.join(map(_shown, answer))}]"
    return f"{answer} ({_gist(answer.text)})" if hasattr(answer, "text") else str(answer)


def _gist(text: str) -> str:
    """Without the parts that differ from call to call."""
    return re.split(r"BROKER:|For more information", " ".join(text.rpartition("DESC:")[2].split()))[0].strip()[:160]


class Excuse(NamedTuple):
    """`row` is the first cell of its row. With `changes_nothing`, both sides are still in the same state, and the program goes on."""

    row: str
    applies: Callable[[Difference], bool]
    shown_by: str
    changes_nothing: bool = False


def commits_to_a_missing_queue(d: Difference) -> bool:
    return d.verb in ("setOffset", "resetQueue") and int(d.words[0]) >= d.state.queues and d.trmq == "error 29"


def resets_to_one_beyond_the_end(d: Difference) -> bool:
    return d.verb == "resetQueue" and int(d.words[1]) == d.queue_size + 1 and (d.apache, d.trmq) == (True, "error 1")


def asks_for_the_offset_in_an_empty_queue(d: Difference) -> bool:
    return d.verb == "committed" and d.queue_size == 0 and (d.apache, d.trmq) == (-1, 0)


EXCUSES = (
    Excuse("A commit to a queue that the topic does not have", commits_to_a_missing_queue, "java-5: topic 1; setOffset 1 0"),
    Excuse("A reset to one beyond the end of a queue", resets_to_one_beyond_the_end, "java-5: topic 1; send sync 0 2 A; resetQueue 0 3"),
    Excuse(
        "The offset of a new consumer group in an empty queue",
        asks_for_the_offset_in_an_empty_queue,
        "java-5: topic 1; open plain * last; committed 0",
    ),
)


def listed_rows() -> list[str]:
    return re.findall(r"(?m)^\| (.+?) \|", section("from-apache.md", "What an application sees"))[2:]


def excuse_for(difference: Difference) -> Excuse | None:
    """An excuse without a row does not count."""
    return next((excuse for excuse in EXCUSES if excuse.applies(difference) and excuse.row in listed_rows()), None)
