"""The file of a finding, and its replay. The file has the inputs of one round, each after its length."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from fuzz.oracles import LoggedError
from fuzz.steps import decode_script, encode_script
from fuzz.targets import Server, Target, play

T = TypeVar("T")


class Journal:
    """The inputs of the present round. Each is written before it is played, because libFuzzer kills a process that hangs."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb", buffering=0)

    def clear(self) -> None:
        self._file.seek(0)
        self._file.truncate()

    def add(self, data: bytes) -> None:
        self._file.write(len(data).to_bytes(4) + data)

    def close(self) -> None:
        self._file.close()


def read_inputs(path: Path) -> list[bytes]:
    data = path.read_bytes()
    inputs = []
    while data:
        end = 4 + int.from_bytes(data[:4])
        inputs.append(data[4:end])
        data = data[end:]
    return inputs


def cause_of(error: BaseException) -> BaseException:
    """The error inside Trio's groups, or the one that a server has logged."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, LoggedError) and error.__cause__ is not None:
        return cause_of(error.__cause__)
    return error


def failure(target: Target, inputs: list[bytes]) -> BaseException | None:
    try:
        play(target, inputs)
    except Exception as error:
        return cause_of(error)
    return None


def place_of(error: BaseException | None) -> object:
    """Tells different failures apart: their type, and the last calls."""
    if error is None:
        return None
    return type(error), [(frame.filename, frame.lineno) for frame in traceback.extract_tb(error.__traceback__)[-2:]]


def shrunk(target: Target, inputs: list[bytes], error: BaseException) -> list[bytes]:
    """Remove the inputs and the steps that this error does not need."""

    def fails(fewer: list[bytes]) -> bool:
        return place_of(failure(target, fewer)) == place_of(error)

    inputs = _shortest(inputs, fails)
    if isinstance(target, Server):
        for at, data in enumerate(inputs):
            before = inputs[:at]
            after = inputs[at + 1 :]
            steps = _shortest(decode_script(data) or [], lambda steps: fails([*before, encode_script(steps), *after]))  # noqa: B023
            inputs[at] = encode_script(steps)
    return inputs


def _shortest(items: list[T], fails: Callable[[list[T]], bool]) -> list[T]:
    """Try to remove halves, then quarters, and so on. The last item alone is often enough."""
    if len(items) > 1 and fails(items[-1:]):
        return items[-1:]
    size = len(items) // 2
    while size:
        at = 0
        while at < len(items):
            fewer = items[:at] + items[at + size :]
            if fewer and fails(fewer):
                items = fewer
            else:
                at += size
        size //= 2
    return items


def describe(target: Target, inputs: list[bytes]) -> str:
    if isinstance(target, Server):
        return "\n\n".join("\n".join(map(repr, decode_script(data) or [])) for data in inputs)
    return "\n".join(map(repr, inputs))


def replay(target: Target, path: Path) -> bool:
    """Print the shortest form of a finding, and its traceback. Returns whether it still fails."""
    inputs = read_inputs(path)
    print(f"inputs: {len(inputs)}; the last one is:\n{describe(target, inputs[-1:])}\n", flush=True)
    error = failure(target, inputs)
    if error is None:
        print("No oracle fails. The limits of time and memory apply only in a search.")
        return False
    print("".join(traceback.format_exception(error)), flush=True)
    print(f"This is enough for that error:\n{describe(target, shrunk(target, inputs, error))}")
    return True
