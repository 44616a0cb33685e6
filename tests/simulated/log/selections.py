"""Generators of expressions and properties for the tests of the kernel's selection."""

from __future__ import annotations

from hypothesis import strategies as st

from trmq.common.record import encode_record
from trmq.sql92 import BadSelector, read_selector

PLAIN = ["0", "-0", "1", "+1", "01", "2", "-3", "2.5", "-0.0", "0.0", ".5", "5.", "1e2", "1E-2", "1e999", "-1e999", "100", "1-2", "+", "."]
PLAIN += ["9007199254740992", "9007199254740993", "9223372036854775807", "-9223372036854775808", "9" * 38, "x", "xy", "yx", "true", "TRUE"]
PLAIN += ["false", "e", "inf", "nan", "x中文", "中文", "#1", "😀"]
"""Values that the kernel reads itself."""
ODD = ["", " 1", "1 ", "1d", "2.5f", "0x1p1", "NaN", "-NaN", "Infinity", "-Infinity", "No", "１", "-٣", "1_0", "9" * 39, "9" * 401]
ODD += ["1\x012", "\0", "1\0", "\ufffd", "9007199254740993.0", "\t1", "𝟏", "½", "一"]
NOT_UTF8 = [b"\xff", b"x\xe4\xb8", b"\xed\xa0\x80", b"1\xc2"]

NAMES = ["a", "b", "ab", "missing"]
NUMBERS = ["0", "1", "2", "-3", "100", "9007199254740992", "0.0", "-0.0", "2.5", "1e2", "9007199254740992.0"]
LONGS = ["9007199254740993", "9223372036854775807", "-9223372036854775808", "9223372036854775808"]
"""No double holds all of these, so the kernel compares them only with integers."""
STRINGS = ["''", "'1'", "'x'", "'y'", "'xy'", "'true'", "'中'", "'x中文'", "'\ufffd'", "'\ud800'"]
OTHERS = ["TRUE", "FALSE", "NULL", "-a", "-NULL"]
MANY_NAMES = "".join(f" AND n{number} IS NULL" for number in range(9))
"""With these, Python decodes all properties."""


def is_valid(expression: str) -> bool:
    try:
        read_selector(expression)
    except BadSelector:
        return False
    return True


def expressions(numbers: list[str]) -> st.SearchStrategy[str]:
    one = st.sampled_from
    name, string = one(NAMES), one(STRINGS)
    number, maybe_not = name | one(numbers), one(["", "NOT"])
    operand = number | string | one(OTHERS)
    simple = st.one_of(
        st.builds("{} {} {}".format, operand, one(["=", "<>"]), operand),
        st.builds("{} {} {}".format, number, one(["=", ">", ">=", "<", "<="]), number | one(OTHERS[-2:])),
        st.builds("{} {} BETWEEN {} AND {}".format, number, maybe_not, number, number),
        st.builds("{} {} IN ({})".format, name, maybe_not, st.lists(string, min_size=1, max_size=5).map(", ".join)),
        st.builds("{} {} {} {}".format, name | operand, maybe_not, one(["CONTAINS", "STARTSWITH", "ENDSWITH"]), string),
        st.builds("{} IS {} NULL".format, operand, maybe_not),
        one([*NAMES, "TRUE", "FALSE", "NULL"]),
    ).filter(is_valid)
    forms = ["({}) AND ({})", "({}) OR ({})", "NOT ({})", "({}) = ({})", "({}) IS NULL", "a = ({})", "({}) <> 1", "({}) OR ({}) OR b"]
    nested = st.recursive(simple, lambda inner: st.builds(str.format, one(forms), inner, inner), max_leaves=4)
    return st.builds("({}){}".format, nested, one(["", "", "", MANY_NAMES])).filter(is_valid)


def _pairs(values: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    return st.builds(b"%b\x01%b\x02".__mod__, st.tuples(st.sampled_from([b"a", b"b", b"ab", b"ba", b"KEYS"]), values))


_plain = st.sampled_from([text.encode() for text in PLAIN])
_odd = st.sampled_from([*map(str.encode, ODD), *NOT_UTF8]) | st.text("01.eE+- ", max_size=6).map(str.encode) | st.binary(max_size=4)
plain_properties = st.lists(_pairs(_plain), max_size=5).map(b"".join)
any_properties = st.lists(_pairs(_plain) | _pairs(_odd) | st.sampled_from([b"a", b"a\x011", b"\x01", b"\x02"]), max_size=5).map(b"".join)


def record(properties: bytes, body: bytes = b"x", topic: bytes = b"T", born_host: bytes = bytes(8), store_host: bytes = bytes(8)) -> bytes:
    fields = dict.fromkeys(("queue_id", "flag", "queue_offset", "phy_offset", "sys_flag", "born_ms", "store_ms"), 0)
    return bytes(encode_record(topic=topic, body=body, properties=properties, born_host=born_host, store_host=store_host, **fields))
