"""Makes one call at all sides at once, and waits until what they show agrees."""

from __future__ import annotations

import itertools
import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from interop.jvm import DriverError

from .sides import Stage

Answers = list[Any]
"""One for each side. The first is Apache's."""
CALL_S, RECONNECT_S = 90, 40
READ_S = 3
"""For a table of the broker to show a one-way request, or the index a message."""
PAUSE_S = 0.05
_numbers = itertools.count()
_starts = threading.Semaphore(3)
"""A Java client starts a dozen threads. In a burst of starts, the running clients would miss their timeouts."""


class Refusal(str):
    """An error as the sides are compared: the server's code, or else the class of the exception. `text` is all of it."""

    text: str

    @classmethod
    def of(cls, text: str) -> Refusal:
        code = re.search(r"(?:response-code=|CODE: |[cC]ode[=:] ?)(\d+)", text) or re.search(r"(\w+Exception)", text)
        refusal = cls(f"error {code[1]}" if code else "error")
        refusal.text = text
        return refusal


class Clients:
    """The same client at each side. Without a `client`, they are the operators. `fields` go with each call."""

    def __init__(self, stage: Stage, client: str = "", **fields: Any) -> None:
        self.stage, self.client, self.fields = stage, client, fields
        self.driver, number = stage.drivers[client or "admin"], next(_numbers)
        self.names = [f"{side.name}-{number}" if client else side.name for side in stage.sides]

    def __call__(self, verb: str, **fields: Any) -> Answers:
        calls = self.begin(verb, **fields)
        return [self._connected(call, verb, name, fields) for call, name in zip(calls, self.names, strict=True)]

    def at(self, side: int, verb: str, **fields: Any) -> Any:
        name = self.names[side]
        return self._connected(self.driver.begin(verb, name, **self.fields | fields), verb, name, fields)

    def _connected(self, call: Future[Any], verb: str, name: str, fields: dict[str, Any]) -> Any:
        """After a restart, gRPC fails all calls until its next try to connect. That pause grows with the time that the server was away."""
        deadline = time.monotonic() + RECONNECT_S
        while "UNAVAILABLE: io exception" in getattr(found := answer(call), "text", "") and time.monotonic() < deadline:
            time.sleep(0.5)
            call = self.driver.begin(verb, name, **self.fields | fields)
        return found

    def begin(self, verb: str, **fields: Any) -> list[Future[Any]]:
        return [self.driver.begin(verb, name, **self.fields | fields) for name in self.names]

    def open(self, kind: str, **fields: Any) -> Answers:
        with _starts:
            return [answer(call) for call in self._begin_open(kind, fields)]

    def _begin_open(self, kind: str, fields: dict[str, Any]) -> list[Future[Any]]:
        calls = []
        for name, side in zip(self.names, self.stage.sides, strict=True):
            own = {"endpoint": side.endpoint if self.client == "grpc" else side.name_server, "instance": side.name + self.fields["group"]}
            calls.append(self.driver.begin("open", name, kind=kind, **self.fields | own | fields))
        return calls

    @property
    def heard(self) -> list[list[dict[str, Any]]]:
        """For each side, the messages that the consumer has got."""
        return [self.driver.heard[name] for name in self.names]


def answer(call: Future[Any]) -> Any:
    try:
        return call.result(CALL_S)
    except DriverError as error:
        return Refusal.of(str(error))
    except TimeoutError:
        return Refusal.of("NoAnswerException")


def agree(answers: Answers) -> bool:
    return all(one == answers[0] for one in answers)


def until(read: Callable[[], Answers], is_done: Callable[[Answers], bool] = agree, seconds: float = READ_S) -> Answers:
    """The last answers. Running out of time is no error: the comparison judges them."""
    deadline, pause = time.monotonic() + seconds, PAUSE_S
    while not is_done(answers := read()) and time.monotonic() < deadline:
        time.sleep(pause)
        pause = min(2 * pause, 0.5)
    return answers
