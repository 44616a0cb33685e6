"""Values and their bodies: what fits, what does not, and the words of the reason."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from fractions import Fraction
from math import isnan, nan
from typing import Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import cattrs
import pydantic
import pytest

import trmq
from trmq.client.codec import Codec

T = TypeVar("T")
Count = NewType("Count", int)
Colour = Enum("Colour", {"RED": "RED", "BLUE": "BLUE"})
Size = IntEnum("Size", {"S": 1})
Word = StrEnum("Word", {"A": "a"})


@attrs.frozen
class Item:
    name: str
    count: int = attrs.field(default=1, validator=attrs.validators.gt(0))


@dataclass
class Order:
    order_id: UUID
    paid_at: datetime
    total: Decimal
    items: list[Item] = field(default_factory=list)
    colour: Colour = Colour.RED
    signature: bytes = b""
    weight: float | None = None


@dataclass
class Paid:
    order_id: int
    event_type: Literal["paid"] = "paid"


@dataclass
class Refunded:
    order_id: int
    event_type: Literal["refunded"] = "refunded"


@attrs.frozen
class Twin:
    name: str


@dataclass
class Tree:
    children: list[Tree | Item]
    parent: Tree | None = None


@attrs.frozen
class Box(Generic[T]):
    content: T


@attrs.frozen
class Defaults:
    x: int = 0


class Point(NamedTuple):
    x: int
    day: date


class Row(TypedDict, total=False):
    at: datetime


NOON = datetime(2030, 1, 31, 12, tzinfo=UTC)
ORDER = Order(UUID(int=17), NOON, Decimal("9.90"), [Item("tea", 2)], Colour.BLUE, b"\xff\x00")
VALUES: list[tuple[Any, object]] = [
    (Order, ORDER),
    (list[Paid | Refunded | None], [Refunded(1), None, Paid(2)]),
    (list[Item | Paid | float | int | Colour | str | list[int]], [Item("a"), Paid(1), 1, 1.5, Colour.RED, "x", [1]]),
    (Tree, Tree([Tree([Item("leaf")])], Tree([]))),
    (Box[datetime], Box(datetime(2030, 1, 31, 12, 0, 0, 5))),
    (dict[Count, frozenset[Item]], {-3: frozenset({Item("a")})}),
    (dict[Colour, tuple[Size, Word, bool]], {Colour.RED: (Size.S, Word.A, True)}),
    (tuple[timedelta, ...], (timedelta(seconds=90),)),
    (tuple[Point, Row], (Point(1, NOON.date()), {"at": NOON})),
    (dict[str, Any], {"a": [1.5, None]}),
]


@pytest.mark.parametrize(("format", "camel_case"), [("json", False), ("msgpack", False), ("json", True)])
def test_values_come_back_as_they_were(format: str, camel_case: bool) -> None:
    converter = trmq.make_converter(camel_case=camel_case)
    for kind, value in VALUES:
        codec = Codec(kind, format, converter)
        assert repr(codec.decode(codec.encode(value))) == repr(value)


def test_the_json_is_that_of_a_java_program() -> None:
    codec = Codec(Order, "json", trmq.make_converter(camel_case=True))
    assert codec.encode(ORDER) == (
        b'{"orderId":"00000000-0000-0000-0000-000000000011","paidAt":"2030-01-31T12:00:00Z","total":"9.90",'
        b'"items":[{"name":"tea","count":2}],"colour":"BLUE","signature":"/wA=","weight":null}'
    )
    theirs = (
        b'{"orderId":"00000000-0000-0000-0000-000000000011","paidAt":1896091200000,"total":12345678901234567.890,"weight":1.0E3,"new":1}'
    )
    found, untyped = codec.decode(theirs), Codec(Any, "json", None)
    assert untyped.encode(untyped.decode(b"[1.50]")) == b"[1.5]"
    assert (found.paid_at, str(found.total), repr(found.weight)) == (NOON, "12345678901234567.890", "1000.0")


MISFITS: list[tuple[Any, bytes, str]] = [
    (Item, b"\xff{", "the body is not json"),
    (Item, b"[" * 100_000, "the body is not json"),
    (Item, b"{}", "does not fit Item: the field is missing @ $.name"),
    (Item, b'{"name":null}', "expected a string, got null @ $.name"),
    (Item, b'{"name":5,"count":"5"}', "expected a string, got 5 @ $.name; expected a whole number, got '5' @ $.count"),
    (Item, b'{"name":"a","count":1.9}', "expected a whole number, got 1.9"),
    (Item, b'{"name":"a","count":true}', "expected a whole number, got true"),
    (Item, b'{"name":"a","count":0}', "'count' must be > 0"),
    (Defaults, b'"abc"', "expected an object, got 'abc'"),
    (Row, b"[]", "does not fit Row"),
    (Box[list[str]], b'{"content":"abc"}', "expected a list, got 'abc' @ $.content"),
    (list[Item], b'[{"name":"a"},{"name":1},{}]', "expected a string, got 1 @ $[1].name"),
    (set[str], b'{"a":1}', "expected a list, got an object"),
    (tuple[int, int], b"[1,2,3]", "expected a list of 2 items"),
    (Point, b'"ab"', "expected a list of 2 items"),
    (dict[str, Any], b"[]", "expected an object, got a list"),
    (dict[str, bool], b'{"a":"false"}', "expected true or false, got 'false' @ $['a']"),
    (float, b'"1.5"', "expected a number"),
    (Size, b"true", "expected 1, got true"),
    (Literal[1], b"true", "expected 1, got true"),
    (Colour, b'"GREEN"', "expected 'RED' or 'BLUE', got 'GREEN'"),
    (datetime, b"1896091200", "or milliseconds since 1970, got 1896091200"),
    (datetime, b'"2030-01-31"', "expected a time like"),
    (Decimal, b'"NaN"', "expected a decimal number"),
    (Decimal, b"true", "expected a decimal number"),
    (bytes, b"5", "expected bytes"),
    (UUID, b'"17"', "expected a UUID"),
    (Paid | Refunded, b'{"order_id":1,"event_type":"lost"}', "expected the fields of Paid | Refunded"),
    (Paid | Refunded, b'{"order_id":"1","event_type":"paid"}', "@ $.order_id"),
    (int | str, b"null", "expected int | str, got null"),
]


def test_nothing_is_coerced_and_the_reason_names_the_field() -> None:
    for kind, body, reason in MISFITS:
        with pytest.raises(trmq.MessageIllegal) as caught:
            Codec(kind, "json", None).decode(body)
        assert reason in str(caught.value)


def test_a_value_that_does_not_fit_is_not_encoded() -> None:
    wrong: list[tuple[Any, object, str]] = [
        (Item, Item(None), "expected a string, got null @ $.name"),
        (Item, Twin("a"), "expected Item, got Twin"),
        (Item | Paid, Twin("a"), "expected Item | Paid, got Twin"),
        (list[str], "abc", "expected a list, got 'abc'"),
        (Order, replace(ORDER, weight=float("nan")), "expected a finite number"),
        (Order, replace(ORDER, signature="abcd"), "expected bytes"),
        (Order, replace(ORDER, paid_at=NOON.date()), "@ $.paid_at"),
        (dict[str, Any], {"a": object()}, "cannot be encoded"),
    ]
    for kind, value, reason in wrong:
        with pytest.raises(trmq.MessageIllegal) as caught:
            Codec(kind, "json", None).encode(value)
        assert reason in str(caught.value)


def test_a_type_that_cannot_work_is_refused_at_once() -> None:
    for kind, reason in (Box[Fraction], "Fraction cannot be part.*make_converter"), (Defaults | Box[int] | Twin | Item, "Literal"):
        with pytest.raises(trmq.ConfigError, match=reason):
            Codec(kind, "json", None)
    with pytest.raises(trmq.ConfigError, match="both written as a string"):
        Codec(bytes | str, "json", None)
    with pytest.raises(trmq.ConfigError, match="give 'json' or 'msgpack'"):
        Codec(Item, "xml", None)


@dataclass
class Plain:
    id: str


@dataclass
class Express(Plain):
    by: str


@dataclass
class Stamped:
    id: str
    at: int = field(init=False, default=0)


@pytest.mark.parametrize("kind", [Plain, Plain | Paid])
def test_a_subclass_with_more_fields_is_not_sent_as_its_base(kind: Any) -> None:
    codec = Codec(kind, "json", None)
    assert codec.decode(codec.encode(type("Same", (Plain,), {})("1"))) == Plain("1")
    with pytest.raises(trmq.MessageIllegal, match="lacks the field by"):
        codec.encode(Express("1", "noon"))


def test_a_field_without_init_is_refused_only_if_its_value_would_be_lost() -> None:
    codec, value = Codec(Stamped, "json", None), Stamped("1")
    assert codec.decode(codec.encode(value)) == value
    value.at = 5
    with pytest.raises(trmq.MessageIllegal, match="at has init=False"):
        codec.encode(value)


@pytest.mark.parametrize("kind", [list[Plain] | list[Express], dict[str, Plain] | dict[str, Express], Plain | dict[str, str]], ids=str)
def test_a_union_in_which_a_class_could_read_another_member_is_refused(kind: Any) -> None:
    with pytest.raises(trmq.ConfigError, match="nothing tells"):
        Codec(kind, "json", None)


def test_a_converter_of_ones_own() -> None:
    converter = trmq.make_converter(forbid_extra_keys=True)
    converter.register_unstructure_hook(Fraction, str)
    converter.register_structure_hook(Fraction, lambda text, _: Fraction(text))
    codec = Codec(Box[list[Fraction]], "json", converter)
    assert codec.encode(Box([Fraction(1, 3)])) == b'{"content":["1/3"]}'
    assert codec.decode(b'{"content":["2/3"]}') == Box([Fraction(2, 3)])
    for body, reason in (b'{"content":["1/0"]}', "ZeroDivisionError"), (b'{"content":[],"more":1}', "more"):
        with pytest.raises(trmq.MessageIllegal, match=reason):
            codec.decode(body)


@attrs.frozen
class Price:
    cents: int = attrs.field(converter=lambda euros: euros * 100)


class Payment(pydantic.BaseModel, strict=True):
    paid_at: datetime = pydantic.Field(alias="paidAt")
    total: Decimal
    pin: pydantic.SecretStr | None = None


class Tipped(Payment):
    tip: int


class Reminder(pydantic.BaseModel):
    days: list[int]


PAID = {"paidAt": datetime(2030, 1, 31, tzinfo=UTC), "total": Decimal("9.90")}


@pytest.mark.parametrize(
    ("kind", "value", "reason"),
    [
        (list[Twin], [Twin(b"ann")], r"b'ann' would arrive as 'YW5u' @ \$\[0\].name$"),
        (set[str], {b"ann"}, "would change"),
        (dict[Any, int], {1: 2, "1": 3}, "2 entries would arrive as 1"),
        (dict[str, Any], {"at": UUID(int=1), "name": b"ann"}, "would arrive as 'YW5u'"),
        (Price, Price(1), "100 would arrive as 10000"),
        (Payment, Payment(**PAID, pin="1234"), r"\$.pin"),
        (Payment, Tipped(**PAID, tip=1), "the field tip would be lost"),
        (Payment, Reminder(days=[]), "does not fit Payment"),
    ],
)
def test_a_value_that_would_arrive_changed_is_refused(kind: Any, value: object, reason: str) -> None:
    with pytest.raises(trmq.MessageIllegal, match=reason):
        Codec(kind, "json", None).encode(value)


def test_a_change_of_type_is_sent_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    Codec(list[int], "json", None).encode((1, 2))
    repeated_hour = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    Codec(list[datetime], "json", None).encode([repeated_hour])
    assert not caplog.records
    codec = Codec(dict[str, Any], "json", None)
    assert [codec.encode({"day": date(2030, 1, 31)}) for _ in range(2)] == [b'{"day":"2030-01-31"}'] * 2
    assert ["would arrive as '2030-01-31' @ $['day']" in one.message for one in caplog.records] == [True]


def test_a_field_of_any_type_gets_plain_floats() -> None:
    value = Codec(dict[str, Any], "json", None).decode(b'{"a": 1.10, "b": [{"c": 2.50}]}')
    assert (type(value["a"]), type(value["b"][0]["c"])) == (float, float)


@pytest.mark.parametrize("format", ["json", "msgpack"])
def test_pydantic_models_are_typed_messages(format: str, caplog: pytest.LogCaptureFixture) -> None:
    codec, values = Codec(list[Payment | Reminder], format, None), [Payment(**PAID), Reminder(days=[7])]
    assert (codec.decode(codec.encode(values)), caplog.records) == (values, [])
    assert Codec(Payment, "json", None).encode(values[0]) == b'{"paidAt":"2030-01-31T00:00:00Z","total":"9.90","pin":null}'
    with pytest.raises(trmq.MessageIllegal, match=r"does not fit Reminder: days\.0: Input should be a valid integer"):
        Codec(Reminder, "json", None).decode(b'{"days": ["x"]}')


def test_a_nan_that_arrives_as_nan_is_sent() -> None:
    codec = Codec(list[float], "msgpack", cattrs.Converter())
    assert isnan(codec.decode(codec.encode([nan]))[0])


def test_hooks_for_a_model_also_serve_an_optional_one() -> None:
    converter = trmq.make_converter()
    converter.register_structure_hook(Reminder, lambda days, _: Reminder(days=days))
    converter.register_unstructure_hook(Reminder, lambda reminder: reminder.days)
    values = [Reminder(days=[7]), None]
    for codec, body in (
        (Codec(list[Reminder | None], "json", converter), b"[[7],null]"),
        (Codec(list[Reminder | None], "json", None), b'[{"days":[7]},null]'),
    ):
        assert (codec.encode(values), codec.decode(body)) == (body, values)
