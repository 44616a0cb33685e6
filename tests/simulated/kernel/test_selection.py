"""The kernel selects the same records as the Python code, and takes the ordinary ones itself."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import product
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import hypothesis
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from simulated.log.selections import (
    LONGS,
    NAMES,
    NOT_UTF8,
    NUMBERS,
    ODD,
    OTHERS,
    PLAIN,
    STRINGS,
    any_properties,
    expressions,
    is_valid,
    plain_properties,
    record,
)
from support.source_tree import ROOT
from trmq import kernel
from trmq.broker.services.clients.sql_filter import sql_filter
from trmq.common.message_filter import Filter
from trmq.errors import CorruptRecord, Unreadable
from trmq.log.base.index_files import UNIT, UNIT_SIZE
from trmq.log.commitlog.blocks import Blocks
from trmq.log.reader import StoreReader
from trmq.message import encode_properties

pytestmark = pytest.mark.skipif(not kernel.compiled, reason="the kernel is not built or is switched off: install with cargo on PATH")

CODES = [0, 1, -7]
hosts = st.sampled_from([bytes(8), bytes(20)])
plain_records = st.builds(record, plain_properties, st.sampled_from([0, 0, 900, 3000, 70_000]).map(bytes), st.just(b"T"), hosts, hosts)


def search(seed: int, *strategies: st.SearchStrategy[Any]) -> Callable[[Callable[..., None]], None]:
    """Runs the decorated function with the test's seed."""
    more = settings(max_examples=3 * settings().max_examples)
    return lambda test: hypothesis.seed(seed)(more(given(*strategies)(test)))()


@st.composite
def any_records(draw: st.DrawFn) -> bytes:
    data = bytearray(draw(st.builds(record, any_properties, st.just(b"x"), st.sampled_from([b"T", b"T" * 200]), hosts, hosts)))
    for at, byte in draw(st.lists(st.tuples(st.integers(0, len(data) - 1), st.integers(0, 255)), max_size=2)):
        data[at] = byte
    return bytes(data) + draw(st.sampled_from([b"", b"", b"", b"\x02a\x011"]))


def decided(expression: str, records: list[bytes]) -> list[bool | None]:
    """The kernel's own verdicts, after a comparison of both paths."""
    wanted, views = sql_filter("SQL92", expression), list(map(memoryview, records))
    assert wanted.accepts is not None
    assert wanted.program is not None
    with patch.object(kernel, "compiled", False):
        expected = list(wanted.accepts(views))
    assert list(wanted.accepts(views)) == expected, expression
    return list(map(wanted.program().accepts, records))


def in_three_values(condition: str) -> list[str]:
    """Expressions whose verdicts tell true, false and unknown apart."""
    return [text for text in (condition, f"NOT ({condition})") if is_valid(text)]


@pytest.mark.slow
def test_each_operator_agrees_on_each_pair_of_values() -> None:
    values = [*map(str.encode, PLAIN + ODD), *NOT_UTF8]
    singles = [record(b"a\x01%b\x02" % value) for value in values]
    pairs = [record(b"a\x01%b\x02b\x01%b\x02" % both) for both in product(values, values)]
    operands = ["a", "missing", *NUMBERS, *LONGS, *STRINGS, *OTHERS]
    signs = ["=", ">", ">=", "<", "<=", "AND", "OR", "CONTAINS", "NOT CONTAINS", "STARTSWITH", "ENDSWITH"]
    for left, sign, right in product(operands, signs, operands):
        for text in in_three_values(f"{left} {sign} {right}"):
            verdicts = decided(text, singles if "a" in (left, right) else singles[:1])
            assert left in LONGS or right in LONGS or None not in verdicts[: len(PLAIN)], text
    for sign in signs:
        for text in in_three_values(f"a {sign} b"):
            decided(text, pairs)


def test_apaches_recorded_cases_agree() -> None:
    golden = json.loads((ROOT / "tests/unit/golden/sql92.json").read_text(encoding="utf-8"))
    cases = [(text, case.get("props", golden["default_props"])) for case in golden["cases"] for text in in_three_values(case["expr"])]
    verdicts = [decided(text, [record(encode_properties(properties))])[0] for text, properties in cases]
    assert verdicts.count(None) < len(verdicts) // 10


@pytest.mark.slow
def test_any_expression_has_the_same_verdict_on_any_record(seed: int) -> None:
    @search(seed, expressions(NUMBERS + LONGS), st.lists(any_records() | plain_records, min_size=1, max_size=8))
    def _(expression: str, records: list[bytes]) -> None:
        for text in in_three_values(expression):
            decided(text, records)


def test_the_longest_and_the_deepest_expression_run_in_the_kernel() -> None:
    for text in " OR ".join(f"n{number} = 1" for number in range(500)), "a = 2 OR (" * 62 + "n7 = 1" + ")" * 62:
        assert decided(text, [record(b"n7\x011"), record(b"n7\x012")]) == [True, False]


class Shelf(StoreReader):
    """A reader over one queue and a log in memory. The log has a byte at `bad` that cannot be read."""

    def __init__(self, units: bytes, data: bytes, min_phy: int, bad: int) -> None:
        def read(phy: int, size: int) -> memoryview | None:
            if phy < min_phy or phy + size > len(data) or size <= 0:
                return None
            if phy <= bad < phy + size:
                raise Unreadable(f"{size} bytes at {phy}")
            return memoryview(data)[phy : phy + size]

        unchecked = SimpleNamespace(are_sound=lambda data, starts, sizes: True)
        self.log: Any = SimpleNamespace(min_phy=min_phy, max_phy=len(data), blocks=Blocks(read, unchecked, 1 << 30))
        self.spacings = {}
        self.units = units

    def find_queue(self, topic: str, queue_id: int) -> Any:
        index = SimpleNamespace(min_offset=0, max_offset=len(self.units) // UNIT_SIZE, folder="T/0", carried=None)
        index.units = lambda offset, count: self.units[offset * UNIT_SIZE : (offset + count) * UNIT_SIZE]
        return SimpleNamespace(index=index)

    def consume(self, wanted: Filter | None, messages: int, size: int) -> list[object]:
        """Each pull up to the queue's end, or its error."""
        offset, seen = 0, list[object]()
        while offset < len(self.units) // UNIT_SIZE:
            try:
                pull = self.pull("T", 0, offset, messages, size, wanted)
            except (Unreadable, CorruptRecord) as error:
                seen.append(repr(error))
                offset += 1
                continue
            seen.append((replace(pull, slices=[]), b"".join(pull.slices)))
            assert pull.next_offset > offset
            offset = pull.next_offset
        return seen


def queues(records: st.SearchStrategy[bytes]) -> st.SearchStrategy[tuple[list[list[int]], bytes]]:
    """Units and a log. Other queues' records lie between those of this queue."""

    def lay_out(entries: list[tuple[int, bytes, int]], times: int) -> tuple[list[list[int]], bytes]:
        units, data = [], bytearray()
        for gap, one, code in entries * times:
            units.append([len(data) + gap, len(one), code])
            data += bytes(gap) + one
        return units, bytes(data)

    entry = st.tuples(st.sampled_from([0, 0, 0, 100, 8000, 200_000]), records, st.sampled_from(CODES))
    return st.builds(lay_out, st.lists(entry, min_size=1, max_size=10), st.sampled_from([1, 3, 15]))


def filters(numbers: list[str]) -> st.SearchStrategy[str | Filter]:
    likely = st.sampled_from([f"{name} IS {sign} NULL" for name in NAMES for sign in ("", "NOT")] + [" OR ".join(["a > 1"] * 300)])
    return st.one_of(expressions(numbers), likely, st.frozensets(st.sampled_from(CODES), min_size=1).map(Filter), st.just(Filter()))


limits = st.tuples(
    st.sampled_from([1, 2, 5, 32, 200]), st.sampled_from([1, 200, 5000, 1 << 18]) | st.integers(1, 5).map(len(record(b"", b"")).__mul__)
)


@contextmanager
def only_the_kernel() -> Iterator[None]:
    with patch.object(StoreReader, "_gather", None), patch("trmq.log.reader._part", None):
        yield


def consumed(units: list[list[int]], data: bytes, wanted: str | Filter, limit: tuple[int, int], min_phy: int = 0, bad: int = -1) -> object:
    shelf = Shelf(b"".join(UNIT.pack(*unit) for unit in units), data, min_phy, bad)
    return shelf.consume(sql_filter("SQL92", wanted) if isinstance(wanted, str) else wanted, *limit)


@pytest.mark.slow
def test_the_kernel_alone_gives_the_same_pulls_of_ordinary_records(seed: int) -> None:
    @search(seed, queues(plain_records), filters(NUMBERS), limits)
    def _(queue: tuple[list[list[int]], bytes], wanted: str | Filter, limit: tuple[int, int]) -> None:
        with patch.object(kernel, "compiled", False):
            expected = consumed(*queue, wanted, limit)
        with only_the_kernel():
            assert consumed(*queue, wanted, limit) == expected


@pytest.mark.slow
def test_damaged_units_records_and_sectors_give_the_same_pulls_and_errors(seed: int) -> None:
    @search(seed, queues(plain_records | any_records()), filters(NUMBERS + LONGS), limits, st.data())
    def _(queue: tuple[list[list[int]], bytes], wanted: str | Filter, limit: tuple[int, int], more: st.DataObject) -> None:
        units, data = queue
        place = st.integers(0, len(data)) | st.sampled_from([unit[0] for unit in units])
        for _ in range(more.draw(st.integers(0, 2))):
            unit, field = units[more.draw(st.integers(0, len(units) - 1))], more.draw(st.integers(0, 1))
            largest = (1 << 63, 1 << 31)[field] - 1
            unit[field] = more.draw(st.sampled_from([0, -1, unit[field] - 1, unit[field] + 1, largest]) | place) % (largest + 1)
            unit[field] *= more.draw(st.sampled_from([1, 1, 1, -1]))
        faults = more.draw(st.just(0) | place), more.draw(st.just(-1) | place)
        with patch.object(kernel, "compiled", False):
            expected = consumed(units, data, wanted, limit, *faults)
        assert consumed(units, data, wanted, limit, *faults) == expected


@pytest.mark.parametrize("wanted", [Filter(frozenset({1})), "a = 1"])
def test_both_paths_end_a_pull_at_the_same_byte(wanted: str | Filter) -> None:
    one = record(b"a\x011\x02")
    units = [[number * len(one), len(one), 1] for number in range(5)]
    for messages, more in product((1, 2, 3), (-1, 0, 1)):
        with patch.object(kernel, "compiled", False):
            expected = consumed(units, one * 5, wanted, (messages, 2 * len(one) + more))
        with only_the_kernel():
            assert consumed(units, one * 5, wanted, (messages, 2 * len(one) + more)) == expected
