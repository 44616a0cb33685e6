"""A strict cattrs converter between plain data from outside and Python types, for example for the messages of typed topics.

Here *read* is cattrs's "structure" (plain data to a type), and *write* is its "unstructure". `kind` is a type annotation.

By default cattrs converts whatever it can: "abc" becomes ["a", "b", "c"], null becomes "None", and 1.9 becomes 1. This converter refuses
such data. A hook that writes leaves a value of the wrong type unchanged where it can. Reading it back then names the field.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping, MutableMapping, MutableSequence, MutableSet, Sequence, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from math import isfinite
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import attrs
import cattrs
import msgspec
from cattrs.cols import is_namedtuple
from cattrs.disambiguators import create_default_dis_func
from cattrs.gen import make_dict_structure_fn, make_dict_unstructure_fn

Hook = Callable[[Any, Any], Any]

PLAIN = {str: "a string", int: "a whole number", bool: "true or false", NoneType: "null"}
"""The types that JSON carries as they are, each with its description for errors."""
AS_TEXT = {
    datetime: "a time like 2030-01-31T12:00:00Z, or milliseconds since 1970",
    date: "a date like 2030-01-31",
    time: "a time like 12:00:00",
    timedelta: "a duration like PT90S",
    UUID: "a UUID",
    Decimal: "a decimal number",
    bytes: "bytes, in JSON as base64",
}
"""The types that JSON carries as a string, each with its description for errors."""
LISTS: dict[object, Callable[[Iterable[Any]], object]] = {
    **{kind: kind for kind in (list, tuple, set, frozenset, deque)},
    Sequence: tuple,
    MutableSequence: list,
    Set: frozenset,
    MutableSet: set,
}
"""The types that JSON carries as a list, each with the class that a reader builds for it."""
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
EARLIEST_MS = 100_000_000_000
"""The smallest number that is read as a time in milliseconds: a day in 1973. A smaller number is probably in seconds."""
PROBLEMS_MAX = 3
SHOWN_MAX = 60


class Misfit(ValueError):
    """A value is not of the expected type."""

    def __init__(self, expected: str, value: object) -> None:
        super().__init__(f"expected {expected}, got {_shown(value)}")


def _shown(value: object) -> str:
    """Describe a value for an error, in at most `SHOWN_MAX` characters."""
    if isinstance(value, list | dict):
        return "a list" if isinstance(value, list) else "an object"
    if value is None or isinstance(value, bool):
        return msgspec.json.encode(value).decode()
    return repr(value[:SHOWN_MAX] if isinstance(value, str | bytes) else value)[:SHOWN_MAX]


def explain(error: Exception) -> str:
    """Describe the first problems of a failed `structure`, each with its place: "expected a list, got 'abc' @ $.items"."""
    problems = cattrs.transform_error(error, format_exception=_problem)
    more = f"; and {len(problems) - PROBLEMS_MAX} more" if len(problems) > PROBLEMS_MAX else ""
    return "; ".join(problems[:PROBLEMS_MAX]) + more


def _problem(error: BaseException, kind: type | None) -> str:
    """Describe one error of a hook, for `cattrs.transform_error`."""
    if isinstance(error, KeyError):
        return "the field is missing"
    text = error.args[0] if error.args and isinstance(error.args[0], str) else str(error)  # a validator of attrs has more arguments
    return text if isinstance(error, ValueError) else f"{type(error).__name__}: {error}"


def name_of(kind: Any) -> str:
    if _is_union(kind):
        return " | ".join(map(name_of, get_args(kind)))
    return "None" if kind is NoneType else kind.__name__ if isinstance(kind, type) else str(kind)


def make_converter(*, camel_case: bool = False, forbid_extra_keys: bool = False) -> cattrs.Converter:
    """A new converter with the rules of typed topics. Register your own hooks on it, and pass it to `Client.topic`.

    `camel_case`: the field `paid_at` is `paidAt` in the message, as Java names it. `forbid_extra_keys`: an unknown field is an error.

    >>> from decimal import Decimal
    >>> trmq.make_converter().structure(["1.50"], list[Decimal])
    [Decimal('1.50')]
    """
    converter = cattrs.Converter(forbid_extra_keys=forbid_extra_keys)
    for kind in (*PLAIN, Enum):
        converter.register_structure_hook(kind, _read_plain)
    converter.register_structure_hook(float, _read_float)
    converter.register_structure_hook_func(lambda kind: kind is Any, _read_any)
    converter.register_unstructure_hook(float, _write_float)
    for kind in AS_TEXT:
        converter.register_structure_hook(kind, _read_text)
        converter.register_unstructure_hook(kind, _write_bytes if kind is bytes else msgspec.to_builtins)
    converter.register_structure_hook_func(lambda kind: _origin(kind) is Literal, _read_literal)
    converter.register_structure_hook_factory(_is_list, _list_reader)
    converter.register_unstructure_hook_factory(_is_list, _list_writer)
    converter.register_structure_hook_factory(_is_dict, _dict_reader)
    classes = _Classes(camel_case)
    converter.register_structure_hook_factory(_is_class, classes.reader)
    converter.register_unstructure_hook_factory(_is_class, classes.writer)
    converter.register_structure_hook_factory(_has_choices, classes.union_reader)
    converter.register_unstructure_hook_factory(_has_choices, _union_writer)
    converter.register_structure_hook_factory(_has_model, _model_reader)
    converter.register_unstructure_hook_factory(_has_model, _model_writer)
    return converter


def _origin(kind: Any) -> Any:
    """The type without its arguments: `list` for `list[int]`."""
    return get_origin(kind) or kind


def _is_list(kind: Any) -> bool:
    return _origin(kind) in LISTS or is_namedtuple(kind)


def _is_dict(kind: Any) -> bool:
    return _origin(kind) in (dict, Mapping, MutableMapping)


def _is_class(kind: Any) -> bool:
    return isinstance(origin := _origin(kind), type) and (attrs.has(origin) or is_dataclass(origin))


def _is_union(kind: Any) -> bool:
    return get_origin(kind) in (Union, UnionType)


def _has_choices(kind: Any) -> bool:
    """Whether this is a union of at least two types besides None. `X | None` needs no hook here, because cattrs reads it strictly."""
    return _is_union(kind) and len(set(get_args(kind)) - {NoneType}) > 1


# --- single values


def _read_plain(value: Any, kind: Any) -> Any:
    """Read a string, an integer, a boolean, null or an enum. The value must have exactly the right type: True is no integer.

    cattrs calls this for subclasses too, such as a `StrEnum`.
    """
    if kind in PLAIN:
        if type(value) is not kind:
            raise Misfit(PLAIN[kind], value)
        return value
    if not issubclass(kind, Enum):
        return kind(_read_plain(value, str if issubclass(kind, str) else int))
    with suppress(ValueError):
        if type((member := kind(value)).value) is type(value):
            return member
    raise Misfit(" or ".join(repr(member.value) for member in kind), value)


def _written(choice: object) -> object:
    """The form that one choice of a `Literal` has in a message."""
    return choice.value if isinstance(choice, Enum) else choice


def _read_literal(value: Any, kind: Any) -> Any:
    choices = [(_written(each), each) for each in get_args(kind)]
    for written, choice in choices:
        if type(written) is type(value) and written == value:
            return choice
    raise Misfit(" or ".join(repr(written) for written, _ in choices), value)


def _read_float(value: Any, kind: Any) -> Any:
    if type(value) is not int and not isinstance(value, float):
        raise Misfit("a number", value)
    return kind(value)


def _read_any(value: Any, _: Any = None) -> Any:
    """Read a value of the type `Any`: return it with plain floats at every depth.

    The JSON decoder may give a subclass of float, which keeps the digits for a `Decimal`. The application must not get that subclass.
    """
    if type(value) is dict:
        return {key: each if type(each) in PLAIN else _read_any(each) for key, each in value.items()}
    if type(value) is list:
        return [each if type(each) in PLAIN else _read_any(each) for each in value]
    return float(value) if isinstance(value, float) else value


def _write_float(value: Any) -> Any:
    if isinstance(value, float) and not isfinite(value):
        raise Misfit("a finite number", value)  # JSON would get null
    return value


def _write_bytes(value: Any) -> Any:
    if isinstance(value, str):
        raise Misfit("bytes", value)  # it could pass for base64
    return value


def _read_text(value: Any, kind: Any) -> Any:
    """Read a value of one of the types in `AS_TEXT`. A `datetime` may also be milliseconds since 1970. A `Decimal` must be finite."""
    base = next(each for each in kind.__mro__ if each in AS_TEXT)
    with suppress(ValueError, ArithmeticError):
        if base is datetime and type(value) is int and value >= EARLIEST_MS:
            return EPOCH + timedelta(milliseconds=value)
        found = msgspec.convert(repr(value) if base is Decimal and isinstance(value, float) else value, base)
        if base is not Decimal or found.is_finite():
            return found
    raise Misfit(AS_TEXT[base], value)


# --- collections. They stop at the first bad item, because one message can hold a million.


def _hook(kind: Any, converter: cattrs.Converter) -> Hook:
    """Return the converter's hook that reads `kind`."""
    try:
        return converter.get_structure_hook(kind)
    except RecursionError:  # cattrs raises this for a class that contains itself; look the hook up for each value instead
        return converter.structure


def _item_error(error: Exception, place: Any, item: Any, whole: Any) -> Exception:
    """Wrap the error of one item as cattrs does, so that `explain` names its `place`: an index or a key.

    `item` is the item's type, and `whole` is the collection's type.
    """
    error.add_note(cattrs.IterableValidationNote(f"at {_shown(place)}", place, item))
    return cattrs.IterableValidationError(f"While structuring {whole}", [error], whole)


def _item_types(kind: Any) -> tuple[tuple[Any, ...], bool]:
    """The types of a list's items, and whether there is one type for each position."""
    if is_namedtuple(kind):
        hints = get_type_hints(kind)
        return tuple(hints.get(name, Any) for name in kind._fields), True
    items = get_args(kind) or (Any, ...)
    fixed = _origin(kind) is tuple and items[-1] is not ...
    return (items if fixed else items[:1]), fixed


def _list_reader(kind: Any, converter: cattrs.Converter) -> Hook:
    """Make the hook that reads a JSON list as `kind`: a type in `LISTS`, or a named tuple."""
    items, fixed = _item_types(kind)
    hooks = [(_hook(item, converter), item) for item in items]
    make = LISTS.get(_origin(kind)) or kind._make

    def read(value: Any, _: Any) -> object:
        if not isinstance(value, list | tuple) or (fixed and len(value) != len(items)):
            raise Misfit(f"a list of {len(items)} items" if fixed else "a list", value)
        found = []
        for index, each in enumerate(value):
            hook, item = hooks[index if fixed else 0]
            try:
                found.append(hook(each, item))
            except Exception as error:
                raise _item_error(error, index, item, kind) from None
        return make(found)

    return read


def _list_writer(kind: Any, converter: cattrs.Converter) -> Callable[[Any], Any]:
    """Make the hook that writes a collection as a list. It leaves a value of the wrong shape unchanged."""
    items, fixed = _item_types(kind)

    def write(value: Any) -> Any:
        if not isinstance(value, Sequence | Set) or isinstance(value, str | bytes) or (fixed and len(value) != len(items)):
            return value
        return [converter.unstructure(each, items[index if fixed else 0]) for index, each in enumerate(value)]

    return write


def _dict_reader(kind: Any, converter: cattrs.Converter) -> Hook:
    """Make the hook that reads a JSON object as a dict. If the key type is an integer, keys of digits are converted."""
    key_type, item = get_args(kind) or (Any, Any)
    read_key = _hook(key_type, converter)
    read_item = _hook(item, converter)
    numbered = isinstance(base := getattr(key_type, "__supertype__", key_type), type) and issubclass(base, int)

    def read(value: Any, _: Any) -> object:
        if not isinstance(value, dict):
            raise Misfit("an object", value)
        found = {}
        for key, each in value.items():
            try:
                in_digits = numbered and isinstance(key, str) and re.fullmatch("-?[0-9]+", key)  # JSON's keys are strings
                found[read_key(int(key) if in_digits else key, key_type)] = read_item(each, item)
            except Exception as error:
                raise _item_error(error, key, item, kind) from None
        return found

    return read


# --- classes and unions


@attrs.frozen
class _Classes:
    """Makes the hooks for attrs classes and dataclasses."""

    camel_case: bool

    def _renamed(self, kind: Any) -> dict[str, str]:
        """Map each field's name to its name in the message. Empty without `camel_case`."""
        names = [field.name for field in _fields(_origin(kind))] if self.camel_case else []
        return {name: re.sub(r"(?<=[^_])_(\w)", lambda found: found[1].upper(), name) for name in names}

    def _overrides(self, kind: Any) -> dict[str, Any]:
        return {name: cattrs.override(rename=written) for name, written in self._renamed(kind).items()}

    def reader(self, kind: Any, converter: cattrs.Converter) -> Hook:
        read_fields: Hook = make_dict_structure_fn(kind, converter, **self._overrides(kind))

        def read(value: Any, _: Any) -> Any:
            if not isinstance(value, dict):
                raise Misfit("an object", value)
            return read_fields(value, kind)

        vars(read).update(vars(read_fields))  # its `overrides` tell the members of a union apart
        return read

    def writer(self, kind: Any, converter: cattrs.Converter) -> Callable[[Any], Any]:
        """Make the hook that writes a class. It refuses a value that the reader could not rebuild."""
        write_fields = make_dict_unstructure_fn(kind, converter, **self._overrides(kind))
        origin = _origin(kind)
        unsent = [field.name for field in _fields(origin) if not field.init and (field.eq if attrs.has(origin) else field.compare)]

        def write(value: Any) -> Any:
            if type(value) is not origin:
                _check_subclass(value, [origin], origin)
            if unsent:
                _check_unsent(value, unsent)
            return write_fields(value)

        return write

    def _chooser(self, classes: Sequence[Any], converter: cattrs.Converter) -> Hook:
        """Make the hook that reads an object as one of several classes. Raises `TypeError` if nothing tells them apart.

        The class is chosen by a `Literal` field, or by a field that the others lack.
        """
        names = " | ".join(map(name_of, classes))
        changes = [getattr(_hook(each, converter), "overrides", None) or self._overrides(each) for each in classes]
        renamed = {name: change.rename for some in changes for name, change in some.items() if change.rename}
        try:
            choose = _by_literal(classes) or create_default_dis_func(converter, *classes, use_literals=False, overrides={})
        except TypeError:
            raise TypeError(
                f"nothing tells {names} apart in a message body: give each class a field like `kind: Literal['paid'] = 'paid'`"
            ) from None

        def read(value: Any, _: Any) -> Any:
            try:
                # `choose` knows the fields by their Python names. So add each renamed field under that name.
                chosen: Any = choose(value | {name: value[written] for name, written in renamed.items() if written in value})
            except (KeyError, ValueError, TypeError):
                raise Misfit(f"the fields of {names}", value) from None
            return converter.structure(value, chosen)

        return read

    def union_reader(self, kind: Any, converter: cattrs.Converter) -> Hook:
        """Make the hook that reads a union. Raises `TypeError` for members that look alike in a message.

        An object is read as one of the classes, if the union has any. Other values try the other members in turn: `int` first, then
        `float`, and `str` last, because it fits most.
        """
        members = get_args(kind)
        if len(texts := [name_of(each) for each in members if each is str or each in AS_TEXT]) > 1:
            raise TypeError(f"{' and '.join(texts)} are both written as a string, so one union cannot hold both")
        _check_collections(members)
        classes = [each for each in members if _is_class(each)]
        read_class = None if not classes else _hook(classes[0], converter) if len(classes) == 1 else self._chooser(classes, converter)
        rank = {int: -2, float: -1, str: 1}
        others = [(_hook(each, converter), each) for each in sorted(members, key=lambda each: rank.get(each, 0)) if each not in classes]

        def read(value: Any, _: Any) -> Any:
            if read_class is not None and isinstance(value, dict):
                return read_class(value, classes[0])
            for hook, member in others:
                with suppress(ValueError, cattrs.BaseValidationError):
                    return hook(value, member)
            raise Misfit(name_of(kind), value)

        return read


def _fields(origin: Any) -> Sequence[Any]:
    return attrs.fields(origin) if attrs.has(origin) else fields(origin)


def _check_subclass(value: Any, classes: Sequence[Any], kind: Any) -> None:
    """Raise `ValueError` unless `value` is an instance of one of `classes`, and has no further fields.

    A value of a subclass arrives as its base class, so further fields would be lost.
    """
    if not (bases := [each for each in classes if isinstance(value, each)]):
        raise Misfit(name_of(kind), value)
    known = {field.name for base in bases for field in _fields(base)}
    if lost := [field.name for field in _fields(type(value)) if field.name not in known]:
        raise ValueError(
            f"the declared type {name_of(kind)} lacks the field {lost[0]} of its subclass {type(value).__name__}, so encoding would lose "
            f"that field: declare a union that includes {type(value).__name__}"
        )


def _check_unsent(value: Any, names: Sequence[str]) -> None:
    """Raise `ValueError` unless the class computes the same values for the fields `names` again.

    These fields have `init=False`, so they are not sent.
    """
    again = attrs.evolve(value) if attrs.has(type(value)) else replace(value)
    for name in names:
        if getattr(again, name, None) != getattr(value, name, None):
            raise ValueError(f"the field {name} has init=False, so its value would be lost: make it an argument of {type(value).__name__}")


def _holds_class(kind: Any) -> bool:
    return _is_class(kind) or any(map(_holds_class, get_args(kind)))


def _check_collections(members: Sequence[Any]) -> None:
    """Raise `TypeError` if a union has two members that are both lists or both objects, and one of them holds a class.

    A class ignores unknown fields. So it could read the items of another list or dict in its union, and drop their data.
    """
    one_class = [each for each in members if _is_class(each)][:1]
    for alike in (list(filter(_is_list, members)), [*one_class, *filter(_is_dict, members)]):
        if len(alike) > 1 and any(map(_holds_class, alike)):
            raise TypeError(
                f"nothing tells {' and '.join(map(name_of, alike))} apart in a message body: use a union of classes, as in `list[A | B]`"
            )


def _by_literal(classes: Sequence[Any]) -> Callable[[Any], Any] | None:
    """Return a function that chooses an object's class by a `Literal` field whose values differ in all classes, or None.

    cattrs does not see such a field in a dataclass with postponed annotations.
    """
    hints = [get_type_hints(_origin(each)) for each in classes]
    for name in hints[0]:
        if all(get_origin(some.get(name)) is Literal for some in hints):
            tags = [(_written(tag), each) for each, some in zip(classes, hints, strict=True) for tag in get_args(some[name])]
            if len(table := dict(tags)) == len(tags):
                break
    else:
        return None
    return lambda value: table[value[name]]


def _union_writer(kind: Any, converter: cattrs.Converter) -> Callable[[Any], Any]:
    """Make the hook that writes a member of a union, by the type of the value."""
    classes = tuple(_origin(each) for each in get_args(kind) if _is_class(each))

    def write(value: Any) -> Any:
        if _is_class(type(value)) and type(value) not in classes:
            _check_subclass(value, classes, kind)  # a class outside the union could be read as a member with the same fields
        return converter.unstructure(value)

    return write


# --- Pydantic models. They convert themselves, by their own rules. Pydantic is imported only by a program that has a model.


def is_model(kind: Any) -> bool:
    return isinstance(kind, type) and hasattr(kind, "model_validate_json") and hasattr(kind, "__pydantic_validator__")


def _has_model(kind: Any) -> bool:
    """Whether this is a model, or a union with one. `Model | None` is left to cattrs, which uses the application's hooks for the model."""
    return any(map(_has_model, get_args(kind))) if _has_choices(kind) or get_origin(kind) is Annotated else is_model(kind)


def _model_reader(kind: Any) -> Hook:
    from pydantic import TypeAdapter, ValidationError

    validate = TypeAdapter(kind).validate_json
    as_json = msgspec.json.Encoder(enc_hook=float).encode

    def read(value: Any, _: Any) -> Any:
        try:
            return validate(as_json(value))  # only from JSON does a strict model take a time or a UUID as text
        except ValidationError as error:
            problems = [f"{'.'.join(map(str, one['loc']))}: {one['msg']}".removeprefix(": ") for one in error.errors()[:PROBLEMS_MAX]]
            raise ValueError("; ".join(problems)) from None

    return read


def _model_writer(kind: Any) -> Callable[[Any], Any]:
    from pydantic import TypeAdapter

    return partial(TypeAdapter(kind).dump_python, mode="json", by_alias=True, round_trip=True, warnings="error")
