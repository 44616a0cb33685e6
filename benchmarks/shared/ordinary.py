"""The messages that the benchmarks in Python send. `Bench.java` builds the same ones.

A message has one of four tags, a key of its own, and user properties with values of their own. So no cache can know it. This file imports
only the standard library, because it also runs in the environments of the official clients.
"""

from __future__ import annotations

import itertools
import os
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import argparse

TAGS = ("created", "paid", "shipped", "closed")
CHINESE_TAGS = ("已创建", "已支付", "已发货", "已完成")
_numbers = itertools.count(os.getpid() % 1000 * 10**9)


class Shape(NamedTuple):
    body: int = 1024
    properties: int = 1
    chinese: bool = False

    def options(self) -> dict[str, Any]:
        """The tag, keys and properties of a new message, as arguments of `Producer.send`."""
        number = next(_numbers)
        mixed = number * 0x9E3779B97F4A7C15 % 2**64  # number % 4 would give each queue one tag
        properties = {f"field{n}" if n else "trace": f"{mixed + n:x}" for n in range(self.properties)}
        return {"tag": (CHINESE_TAGS if self.chinese else TAGS)[mixed >> 62], "keys": f"order-{number}", "properties": properties}

    def encoded(self, wait: bool = True) -> str:
        """All properties of a new message, as a request has them."""
        own = self.options()
        unique = f"7F000001{os.getpid():08X}{next(_numbers):016X}"
        pairs = own["properties"] | {"KEYS": own["keys"], "UNIQ_KEY": unique, "WAIT": str(wait).lower(), "TAGS": own["tag"]}
        return "".join(f"{name}\x01{value}\x02" for name, value in pairs.items())

    def for_java(self) -> list[str]:
        return ["--body", str(self.body), "--properties", str(self.properties), "--chinese", str(int(self.chinese))]

    def __str__(self) -> str:
        user = f"{self.properties} user propert{'y' if self.properties == 1 else 'ies'}"
        return f"{self.body:,} bytes, one of four {'Chinese ' * self.chinese}tags, a key, {user}"


ORDINARY = Shape()


def add_shape_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--body", type=int, default=ORDINARY.body, help="bytes of a message's body")
    parser.add_argument("--properties", type=int, default=ORDINARY.properties, help="user properties of a message")
    parser.add_argument("--chinese", action="store_true", help="Chinese tags")


def shape_of(options: argparse.Namespace) -> Shape:
    return Shape(options.body, options.properties, options.chinese)
