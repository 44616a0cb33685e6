"""`Mutator`: changes a script so that it stays a script. libFuzzer keeps a result if it reaches new code."""

from __future__ import annotations

import copy
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Any

import msgspec

from fuzz.encoding import ODD_JSON
from fuzz.steps import STEPS_MAX, Close, Script, Wait, decode_script, encode_script
from fuzz.words import LONG_TEXTS, NUMBERS, ODD_TEXTS

Place = tuple[Any, Any]
"""A map or a list, and one of its keys or indexes."""
TRIES = 20
VARIANTS = 6
CROSSED_SHARE = 0.15
"""libFuzzer asks for a cross as often as for a mutation. But crosses bring no new values, and make scripts long and slow."""
OTHER_TYPES = [None, True, 0, -1, 0.5, float("inf"), float("nan"), "", "x", b"\xff", [], [[]], [0], {}, {"": None}, {0: 0}]
OTHER_TYPES += ODD_JSON
CONTROL_STEPS = [Wait(100), Wait(1100), Wait(3000), Close(), Close(0, "reset"), Close(-1, "half")]
CONTENT = ("fields", "body", "headers", "messages", "numbers", "data", "payload")
"""The members of a step that a server parses. Most changes go there."""
_FACT = re.compile(r"\$\{\w+\}")
_TOKEN = re.compile(r"\$\{\w+\}|-?\d+|[^\W\d][\w.]*")


def plain(script: Script) -> list[Any]:
    return msgspec.msgpack.decode(encode_script(script))


def places(container: Any) -> Iterator[Place]:
    """Each place in a tree of maps and lists, except the tags of steps and bodies."""
    for key, value in container.items() if isinstance(container, dict) else enumerate(container):
        if key != "type":
            yield container, key
        if isinstance(value, dict | list):
            yield from places(value)


class Mutator:
    """`mutate_bytes(data, size_max)` is libFuzzer's own mutation, which also uses the values that the code has compared."""

    def __init__(self, seeds: list[Script], words: Sequence[str], mutate_bytes: Callable[[bytes, int], bytes]) -> None:
        self._seeds = [plain(seed) for seed in seeds]
        self._control_steps = plain(CONTROL_STEPS)
        self._words = words
        self._mutate_bytes = mutate_bytes
        self._random = Random()
        self._values: dict[Any, list[Any]] = defaultdict(list)
        """The values that the seeds have under each key."""
        self._siblings: dict[Any, list[dict[Any, Any]]] = defaultdict(list)
        """The maps of the seeds that have each key."""
        for container, key in places(self._seeds):
            if isinstance(container, dict):
                self._siblings[key].append(container)
                if container[key] not in self._values[key]:
                    self._values[key].append(container[key])

    def mutate(self, data: bytes, size_max: int, seed: int) -> bytes:
        self._random.seed(seed)
        script = decode_script(data)
        for _ in range(TRIES):  # a change of a type often leaves no script
            steps = plain(script) if script else copy.deepcopy(self._any(self._seeds))
            self._any([self._change_few, self._change_few, self._vary_one, self._keep_one])(steps)
            changed = msgspec.msgpack.encode(steps[:STEPS_MAX])
            if len(changed) <= size_max and decode_script(changed):
                return changed
        return data

    def cross(self, first: bytes, second: bytes, size_max: int, seed: int) -> bytes:
        """The start of one script, and the end of another."""
        self._random.seed(seed)
        if self._random.random() > CROSSED_SHARE:
            return self.mutate(first, size_max, seed + 1)
        start = decode_script(first) or []
        end = decode_script(second) or []
        steps = start[: self._random.randint(1, len(start) or 1)] + end[self._random.randrange(len(end) or 1) :]
        crossed = encode_script(steps[:STEPS_MAX])
        return crossed if len(crossed) <= size_max else first

    def _any(self, choices: Sequence[Any]) -> Any:
        return self._random.choice(choices)

    def _change_few(self, steps: list[Any]) -> None:
        for _ in range(self._random.randint(1, 4)):
            if self._random.random() < 0.2:
                self._change_order(steps)
            else:
                self._change_step(self._any(steps))

    def _vary_one(self, steps: list[Any]) -> None:
        """End the script with several variants of one step. A step costs far less than a script, so this tries more values a second."""
        at = self._random.randrange(len(steps))
        steps[at:] = [copy.deepcopy(steps[at]) for _ in range(VARIANTS)]
        for step in steps[at:]:
            self._change_step(step)

    def _keep_one(self, steps: list[Any]) -> None:
        """Keep one step and the first, which may open its connection. Without this, scripts would only grow."""
        steps[1:] = [self._any(steps[1:])] if len(steps) > 1 else []
        self._change_step(steps[-1])

    def _change_step(self, step: dict[str, Any]) -> None:
        if self._random.random() < 0.1 and "edits" in step:
            self._add_edit(step)
        else:
            self._change_value(*self._any(self._places_in(step)))

    def _places_in(self, step: dict[str, Any]) -> list[Place]:
        everywhere = list(places(step))
        content = [(container, key) for container, key in everywhere if container is not step or key in CONTENT]
        return content if content and self._random.random() < 0.85 else everywhere

    def _change_order(self, steps: list[Any]) -> None:
        at = self._random.randint(0, len(steps))
        match self._any(["remove", "remove", "repeat", "seed", "seed's step", "control"]):
            case "remove" if len(steps) > 1:
                del steps[at - 1]
            case "repeat":
                steps.insert(at, copy.deepcopy(self._any(steps)))
            case "seed":
                steps[at:at] = copy.deepcopy(self._any(self._seeds))
            case "seed's step":
                steps.insert(at, copy.deepcopy(self._any(self._any(self._seeds))))
            case "control":
                steps.insert(at, dict(self._any(self._control_steps)))

    def _add_edit(self, step: dict[str, Any]) -> None:
        edits = step[self._any([name for name in ("edits", "body_edits") if name in step])]
        data = self._any([self._random.randbytes(self._any([0, 1, 1, 2, 4])), b"\xff" * 4, bytes(4), self._text().encode()])
        size = self._any([len(data), len(data), 0, 1, 1 << 16])
        if isinstance(edits, list):
            edits.append({"at": self._random.randrange(self._any([16, 400])), "size": size, "data": data})

    def _change_value(self, container: Any, key: Any) -> None:
        value = container[key]
        chance = self._random.random()
        if chance < 0.1:
            container[key] = copy.deepcopy(self._any(OTHER_TYPES))
        elif chance < 0.25 and isinstance(container, dict) and key in self._values:
            container[key] = copy.deepcopy(self._any(self._values[key]))
        elif isinstance(value, bool):
            container[key] = not value
        elif isinstance(value, int | float):
            container[key] = self._number(value)
        elif isinstance(value, str) and _FACT.fullmatch(value) and chance < 0.6:  # it may stand for a number
            container[key] = self._number()
        elif isinstance(value, str):
            container[key] = self._changed_text(value)
        elif isinstance(value, bytes):
            container[key] = self._changed_bytes(value)
        elif isinstance(value, dict):
            self._change_map(value)
        elif isinstance(value, list) and value:
            self._change_list(value)

    def _number(self, near: float = 0) -> float:
        """An edge, a neighbour of `near`, or a small number. It fits into MessagePack."""
        edge = self._any(NUMBERS)
        number = self._any([edge, edge, near + self._any([-1, 1]), self._random.randint(-2, 40), self._random.getrandbits(12)])
        return min(max(number, -(1 << 63)), (1 << 64) - 1)

    def _text(self) -> str:
        return self._any(self._any([self._words, self._words, ODD_TEXTS, ODD_TEXTS, LONG_TEXTS, list(ODD_JSON)]))

    def _changed_text(self, text: str) -> str:
        if text in ("true", "false"):
            return "true" if text == "false" else "false"
        tokens = list(_TOKEN.finditer(text))
        match self._any(["token", "token", "token", "whole", "insert", "bytes", "property" if "\1" in text else "token"]):
            case "token" if tokens:
                token = self._any(tokens)
                is_number = token[0].lstrip("-").isdecimal() or token[0].startswith("$")
                new = str(self._number()) if is_number and self._random.random() < 0.8 else self._text()
                return text[: token.start()] + new + text[token.end() :]
            case "insert":
                at = self._random.randint(0, len(text))
                return text[:at] + self._text() + text[at:]
            case "bytes":
                return self._mutate_bytes(text.encode(), len(text.encode()) + 40).decode(errors="replace")
            case "property":
                return f"{text}{self._any(self._words)}\1{self._any([self._text(), self._number(), 'true'])}\2"
        return self._text()

    def _changed_bytes(self, data: bytes) -> bytes:
        if data.isascii() and self._random.random() < 0.5:
            return self._changed_text(data.decode()).encode()
        return self._mutate_bytes(data, len(data) + 40)

    def _change_map(self, members: dict[Any, Any]) -> None:
        key = self._any(list(members)) if members else None
        match self._any(["remove", "rename", "sibling", "sibling", "word"]):
            case "remove" if members:
                del members[key]
            case "rename" if members:
                members[self._changed_text(key) if isinstance(key, str) else self._number()] = members.pop(key)
            case "sibling" if key in self._siblings:
                name, value = self._any(list(self._any(self._siblings[key]).items()))
                members[name] = copy.deepcopy(value)
            case _:
                members[self._any(self._words)] = self._any([self._text(), str(self._number()), "true", "<deep>"])

    def _change_list(self, items: list[Any]) -> None:
        if self._random.random() < 0.5:
            del items[self._random.randrange(len(items))]
        else:
            items.append(copy.deepcopy(self._any(items)))
