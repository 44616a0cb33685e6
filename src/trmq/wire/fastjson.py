"""JSON in the dialect of Apache's fastjson: bare integer keys, objects as keys, no spaces, members in alphabetical order.

Reading: msgspec reads standard JSON. If it fails, a tolerant parser also accepts unquoted keys, objects as keys, single quotes and trailing
commas. That parser is written in Python and takes up to half a second per MiB, so it works in steps. A bare integer key becomes an int. A
quoted one stays a string, which the typed bodies convert, and so does a bare fraction. An object key becomes a `MessageQueue` if it has
those members, and an `ObjectKey` otherwise.

Writing: `quoted_keys` decides whether integer keys get quotes. Old clients parse `brokerAddrs` by hand and need them bare. Strict parsers
need them quoted (ref:protocol#T1, #T2). Queues as keys are always objects. Members that are None are left out.

Source: ref:protocol#10.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Mapping, Sequence
from typing import Any, TypeAlias, TypeVar

import attrs
import msgspec

from trmq.errors import LocalProtocolError, RemoteProtocolError
from trmq.message import MessageQueue

from .codes import ResponseCode

T = TypeVar("T")

DEPTH_MAX = 64
"""The deepest accepted nesting. Real bodies have at most eight levels."""
KEY_TOKENS_MAX = 32
"""Tokens of an object that is used as a key. It is converted in one step. A message queue has eight."""


@attrs.frozen
class ObjectKey:
    """A JSON object that is used as a key, and is not a message queue. `members` are sorted by name.

    They are hashed as text, because an attacker could choose numbers with the same hash.
    """

    members: tuple[tuple[str, Any], ...] = attrs.field(eq=repr)


_QUEUE_MEMBERS = {"brokerName", "queueId", "topic"}

read_standard = msgspec.json.Decoder(float_hook=float).decode
"""Decodes standard JSON, or raises `ValueError`. Python converts the floats, because msgspec is twenty times slower for `1e308`."""


def loads(data: bytes | bytearray | memoryview | str) -> Any:
    """Decode a JSON text, standard or in the dialect. Raises `RemoteProtocolError` (INVALID_PARAMETER) with the error's position."""
    try:
        return read_standard(data)
    except (ValueError, RecursionError):
        pass
    return run(read_in_steps(data))


Steps: TypeAlias = Generator[None, None, T]
"""Work in short steps. The caller may do other work at each `yield`. The generator returns the result."""


def run(steps: Steps[T]) -> T:
    """Do all the steps at once."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            value: T = end.value
            return value


def step(steps: Steps[Any]) -> bool:
    """Do the next step. Returns whether there are more."""
    return next(steps, True) is None


# A step ends after this many tokens or characters: about a millisecond.
STEP_TOKENS = 1000
STEP_CHARS = 64 * 1024

ESCAPES_MAX = 500_000
"""Escapes in one string, which is read in one step. Inside single quotes, a double quote counts as an escape."""
INTEGERS = range(-(1 << 63), 1 << 64)
"""The range of 64-bit numbers. An attacker could choose larger ones with the same hash, and filling a dict would take hours."""

_TOKEN = re.compile(
    r"""[ \t\r\n]*+(?:
        ( "[^"\\\x00-\x1f]*+(?:\\.[^"\\\x00-\x1f]*+){0,ESCAPES}+" | '[^'"\\\x00-\x1f]*+(?:(?:\\.|")[^'"\\\x00-\x1f]*+){0,ESCAPES}+'
        | -?[0-9]++(?:\.[0-9]++)?+(?:[eE][+-]?[0-9]++)?+ | [A-Za-z_$][\w$.-]*+ | [][{}]
        ) [ \t\r\n]*+ ([:,]?+)
        | (?s:.) | \Z)""".replace("ESCAPES", str(ESCAPES_MAX)),
    re.VERBOSE,
)
"""Matches a token and the colon or comma after it. A match without a token is the end, or an invalid character. All repetitions are
possessive, so an unterminated string is scanned only once."""
_WORDS = {"true": True, "false": False, "null": None, "NaN": None, "Infinity": None}
_CLOSERS = {"}": dict, "]": list}
_NO_KEY: Any = object()


def read_in_steps(data: bytes | bytearray | memoryview | str, enums: Mapping[str, Sequence[str]] | None = None) -> Steps[Any]:
    """Parse a text in fastjson's dialect, in short steps.

    `enums` maps a member to the names of its enum, in order. If it is given, ordinals become names and null members are left out, as the
    types in `bodies` require.
    """
    try:
        text = data if isinstance(data, str) else bytes(data).decode()
    except UnicodeDecodeError as error:
        raise RemoteProtocolError(f"the JSON text is not UTF-8 at byte {error.start}", ResponseCode.INVALID_PARAMETER) from None
    outer: list[tuple[Any, Any]] = []  # the containers open around `here`, each with the key that its next value belongs to
    document: list[Any] = []  # receives the outermost value
    here: Any = document  # the innermost open container
    key = _NO_KEY  # in an object: the key that waits for its value
    key_began = 0  # the token that opened the object which is being read as a key
    ready = True  # a key or a value may come next; else only the end of a container
    step_end = STEP_CHARS
    for number, token in enumerate(_TOKEN.finditer(text), 1):
        word, mark = token.groups()
        # This is the end of the text, or an invalid character. The check behind the loop tells them apart.
        if word is None:
            break
        if not number % STEP_TOKENS or token.end() > step_end:
            step_end = token.end() + STEP_CHARS
            yield
        wants_key = type(here) is dict and key is _NO_KEY
        if word in _CLOSERS:
            if type(here) is not _CLOSERS[word] or key is not _NO_KEY or not outer:
                raise _complaint(text, token, "a value")
            value = here
            here, key = outer.pop()
            wants_key = type(here) is dict and key is _NO_KEY
            if wants_key:
                # The object that has just ended is itself a key, such as a message queue.
                if number - key_began >= KEY_TOKENS_MAX:
                    raise _complaint(text, token, f"a key of at most {KEY_TOKENS_MAX} words")
                value = _object_key(value)
                key_began = 0
        elif not ready:
            raise _complaint(text, token, "',' or the end")
        elif word == "{" or (word == "[" and not wants_key):
            if mark or len(outer) == DEPTH_MAX:
                raise _complaint(text, token, f"a value at most {DEPTH_MAX} levels deep")
            if wants_key:
                if key_began:
                    raise _complaint(text, token, "a name within a key")
                key_began = number
            outer.append((here, key))
            here = {} if word == "{" else []
            key = _NO_KEY
            continue
        else:
            value = _scalar(text, token, word, is_key=wants_key)
        # `value` is complete. A colon must follow a key and nothing else, and no mark may follow the outermost value.
        if (mark == ":") != wants_key or (mark and not outer):
            raise _complaint(text, token, "a key and ':'" if wants_key else "a value and ',' or the end")
        if wants_key:
            key = value
        elif key is _NO_KEY:
            here.append(value)
        else:
            if enums is None:
                here[key] = value
            elif value is not None:
                here[key] = _by_name(enums[key], value) if type(value) is int and key in enums else value
            key = _NO_KEY
        ready = mark != ""
    if outer or not document or token.end() < len(text):
        raise _complaint(text, token, "a value" if ready else "',' or the end")
    return document[0]


def _scalar(text: str, token: re.Match[str], word: str, *, is_key: bool) -> Any:
    """Convert a token that is a string, a number or a bare word. As a key, a bare word or a fraction stays a string."""
    first = word[0]
    if first == '"' and "\\" not in word:
        return word[1:-1]
    if first in "\"'":
        if first == "'":
            word = '"' + word[1:-1].replace("\\'", "'").replace('"', '\\"') + '"'
        try:
            return msgspec.json.decode(word, type=str)
        except ValueError:
            raise _complaint(text, token, "a text with valid escapes") from None
    if first in "-0123456789":
        if not word[1:].isdigit() and len(word) > 1:
            return word if is_key else float(word)
        if len(word) > 20 or int(word) not in INTEGERS:
            raise _complaint(text, token, "a number that fits 64 bits")
        return int(word)
    if is_key and first != "[":
        return word
    if word not in _WORDS:
        raise _complaint(text, token, "a key" if is_key else "a value")
    return _WORDS[word]


def _by_name(names: Sequence[str], place: int) -> int | str:
    """Return the name of an enum's ordinal `place`. An unknown ordinal stays a number."""
    return names[place] if 0 <= place < len(names) else place


def _complaint(text: str, token: re.Match[str], expected: str) -> RemoteProtocolError:
    at = token.start()
    found = text[at : at + 12] or "the end"
    return RemoteProtocolError(
        f"the JSON text is malformed at character {at}: {expected} expected, found {found!r}", ResponseCode.INVALID_PARAMETER
    )


def _object_key(members: dict[Any, Any]) -> Any:
    """Convert an object that is used as a key: to a `MessageQueue` if it has exactly those members, else to an `ObjectKey`."""
    if members.keys() == _QUEUE_MEMBERS:
        topic = members["topic"]
        broker = members["brokerName"]
        queue_id = members["queueId"]
        if isinstance(topic, str) and isinstance(broker, str) and isinstance(queue_id, int):
            return MessageQueue(topic, broker, queue_id)
    return _hashable(members)


def _hashable(value: Any) -> Any:
    if isinstance(value, dict):
        return ObjectKey(tuple(sorted({str(name): _hashable(inner) for name, inner in value.items()}.items())))
    return tuple(map(_hashable, value)) if isinstance(value, list) else value


# ------------------------------------------------------------------------------------------------------------------- writing

_quote = msgspec.json.Encoder().encode


class Written:
    """A value that is only stored and sent again, kept as JSON text in both forms. As objects it may take forty times the memory."""

    __slots__ = ("bare", "quoted")

    def __init__(self, value: Any) -> None:
        self.bare = dumps(value, quoted_keys=False)
        self.quoted = dumps(value, quoted_keys=True)


def dumps(value: Any, *, quoted_keys: bool) -> bytes:
    """Encode `value` as JSON text. Accepts plain values, msgspec structs and message queues, also as map keys.

    Raises `LocalProtocolError` for a value that has no JSON form.
    """
    parts: list[bytes] = []
    _write(value, quoted_keys, parts.append)
    return b"".join(parts)


def _write(value: Any, quoted_keys: bool, put: Any) -> None:
    """Encode `value`, and pass the pieces of its text to the function `put`."""
    if value is None or isinstance(value, (str, int, float, bytes)):
        put(_quote(value))
    elif isinstance(value, msgspec.Struct):
        names = zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True)
        _write_members([(_quote(wire), getattr(value, name)) for wire, name in sorted(names)], quoted_keys, put)
    elif isinstance(value, Mapping):
        _write_members([(_key(name, quoted_keys), value[name]) for name in sorted(value, key=_order)], quoted_keys, put)
    elif isinstance(value, MessageQueue):
        put(_queue_text(value))
    elif isinstance(value, ObjectKey):  # an object inside a key
        _write(dict(value.members), quoted_keys, put)
    elif isinstance(value, (list, tuple)):
        _write_items(value, quoted_keys, put)
    elif isinstance(value, (set, frozenset)):
        _write_items(sorted(value, key=_order), quoted_keys, put)
    elif isinstance(value, Written):
        put(value.quoted if quoted_keys else value.bare)
    else:
        raise LocalProtocolError(f"a {type(value).__name__} has no JSON form")


def _write_members(members: list[tuple[bytes, Any]], quoted_keys: bool, put: Any) -> None:
    mark = b"{"
    for key, value in members:
        if value is not None and value is not msgspec.UNSET:
            put(mark + key + b":")
            _write(value, quoted_keys, put)
            mark = b","
    put(b"{}" if mark == b"{" else b"}")


def _write_items(items: Any, quoted_keys: bool, put: Any) -> None:
    mark = b"["
    for item in items:
        put(mark)
        _write(item, quoted_keys, put)
        mark = b","
    put(b"[]" if mark == b"[" else b"]")


def _order(key: Any) -> tuple[int, Any]:
    """The sort key for the keys of a map and the items of a set: integers first, then queues, then texts."""
    if isinstance(key, int):
        return 0, key
    return (1, key) if isinstance(key, MessageQueue) else (2, str(key))


def _key(key: Any, quoted_keys: bool) -> bytes:
    if isinstance(key, str):
        return _quote(key)
    if isinstance(key, MessageQueue):
        return _queue_text(key)
    if isinstance(key, int):
        return b'"%d"' % key if quoted_keys else b"%d" % key
    if isinstance(key, ObjectKey):
        return dumps(key, quoted_keys=quoted_keys)
    raise LocalProtocolError(f"a {type(key).__name__} cannot be a JSON key")


def _queue_text(queue: MessageQueue) -> bytes:
    return b'{"brokerName":%b,"queueId":%d,"topic":%b}' % (_quote(queue.broker_name), queue.queue_id, _quote(queue.topic))
