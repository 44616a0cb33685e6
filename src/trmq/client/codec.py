"""`Codec`: turns the values of one type into message bodies, and back. The first `Client.topic` imports it, and cattrs with it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from operator import attrgetter
from typing import Any

import cattrs
import msgspec

from trmq.errors import ConfigError, MessageIllegal
from trmq.structuring import explain, make_converter, name_of

from .changes import Change, Harm, changes

logger = logging.getLogger("trmq.client")


class _Written(float):
    """A JSON number that remembers its digits. Java writes a BigDecimal as a number, and a `Decimal` field must get all of it."""

    __slots__ = ("digits",)
    digits: str

    def __repr__(self) -> str:
        return self.digits


def _number(digits: str) -> float:
    """Parse a JSON number. If a float would not give the same digits back, the result remembers them."""
    if repr(number := float(digits)) == digits:
        return number
    written = _Written(number)
    written.digits = digits
    return written


def _other(value: object) -> float:
    """The encoders' hook for types that they do not know. It accepts only subclasses of float, such as `_Written`."""
    if isinstance(value, float):
        return float(value)
    raise TypeError(
        f"a {type(value).__name__} cannot be encoded: register hooks for it on a trmq.make_converter(), and pass that as converter="
    )


FORMATS: dict[str, tuple[Callable[[Any], bytes], Callable[[bytes], Any]]] = {
    "json": (msgspec.json.Encoder(enc_hook=_other).encode, msgspec.json.Decoder(float_hook=_number).decode),
    "msgpack": (msgspec.msgpack.Encoder(enc_hook=_other).encode, msgspec.msgpack.Decoder().decode),
}
_STANDARD = make_converter()
_harm = attrgetter("harm")


class Codec:
    """Encodes and decodes the values of the type `kind`, in one of the `FORMATS`.

    Raises `ConfigError` for an unknown format, or for a type that the converter cannot read.
    """

    def __init__(self, kind: Any, format: str, converter: cattrs.BaseConverter | None) -> None:
        if format not in FORMATS:
            raise ConfigError(f"codec={format!r}: give {' or '.join(map(repr, FORMATS))}")
        self._kind = kind
        self._format = format
        self.type_name = name_of(kind)
        self._dump, self._load = FORMATS[format]
        self._refused = Harm.ALTERED if converter is None else Harm.GARBLED
        """The least harm for which a value is refused. An application's own converter may alter values on purpose."""
        self._warned = False
        converter = converter or _STANDARD
        try:
            self._read = converter.get_structure_hook(kind)
            self._write = converter.get_unstructure_hook(kind)
        except cattrs.StructureHandlerNotFoundError as error:
            remedy = "use an attrs class, a dataclass or a Pydantic model, or pass as converter= a trmq.make_converter() with hooks for it"
            raise ConfigError(f"{name_of(error.type_)} cannot be part of a message: {remedy}") from None
        except (TypeError, NameError) as error:
            raise ConfigError(f"{self.type_name} cannot be the type of a topic: {error}") from error

    def encode(self, value: object) -> bytes:
        """The body for a value. Raises `MessageIllegal` if the value does not fit the type.

        The body is read back once, because nothing else checks the types of an object's fields.
        """
        try:
            body = self._dump(self._write(value))
            worst = max(changes(value, self._read(self._load(body), self._kind)), key=_harm, default=None)
        except Exception as error:
            raise MessageIllegal(f"the value does not fit {self.type_name}: {explain(error)}") from error
        if worst is not None:
            self._judge(worst)
        return body

    def _judge(self, change: Change) -> None:
        """Raise `MessageIllegal` for a harmful change. For a lesser one, warn once."""
        if change.harm >= self._refused:
            raise MessageIllegal(f"the value does not fit {self.type_name}: {change.text}")
        if not self._warned:
            self._warned = True
            logger.warning(
                "a value of %s is accepted, but consumers will decode a changed value: %s; check the field's type",
                self.type_name,
                change.text,
            )

    def decode(self, body: bytes) -> Any:
        """The value in a body. Raises `MessageIllegal` with the reason, also if a hook or a validator of the application fails."""
        try:
            data = self._load(body)
        except (ValueError, RecursionError) as error:
            raise MessageIllegal(f"the body is not {self._format}: {error}") from None
        try:
            return self._read(data, self._kind)
        except Exception as error:
            raise MessageIllegal(f"the body does not fit {self.type_name}: {explain(error)}") from error
