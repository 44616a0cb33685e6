"""The types of configuration values. Each attribute of a config class has a key, a type, checks and a description.

Functions such as `whole`, `flag` and `endpoints` declare an attribute. A list stays a text in its attribute, and a `parse_` function gives
its items. Sizes and times are plain integers, as in Java.

`read` converts the text from a file, a flag or the environment: cattrs makes a value of the type, and validators of attrs check it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import TYPE_CHECKING, Any, NewType

import attrs
from attrs.validators import ge, in_, le, matches_re, max_len

from trmq.credentials import Credentials
from trmq.message import DELAY_UNITS_MS, parse_delay_levels

if TYPE_CHECKING:
    import cattrs

INT_MAX = (1 << 31) - 1
LONG_MAX = (1 << 63) - 1

_ENDPOINT = re.compile(r"(\[[0-9a-fA-F:.%\w]+\]|[^\s:;,\[\]]+):(\d{1,5})")
_HOST_NAME = re.compile(r"(?![\d.]+$)(?=.{,253}$)\w[\w-]{,62}(\.\w[\w-]{,62})*", re.ASCII)

INNER_USER = ("accessKey", "secretKey")
"""The members of innerClientAuthenticationCredentials."""

# Texts that `_converter` brings into one spelling: a number of replicas or `all`, and a list of `host:port`.
Copies = NewType("Copies", str)
Endpoints = NewType("Endpoints", str)
Check = Callable[[Any, Any, Any], object]
"""A validator of attrs. It gets an instance (here None), the attribute and the value, and raises `ValueError`."""


@cache
def _converter() -> cattrs.BaseConverter:
    """The converter from texts to values. It is made at first use, so that a program that reads no configuration does not import cattrs."""
    import cattrs

    converter = cattrs.BaseConverter()
    converter.register_structure_hook(bool, lambda text, _: bool(("false", "true").index(text.lower())))
    converter.register_structure_hook(Copies, lambda text, _: text.lower().lstrip("0"))
    converter.register_structure_hook(Endpoints, lambda text, _: ";".join(parse_endpoints(text)))
    return converter


def read(attribute: attrs.Attribute[Any], text: str) -> Any:
    """Convert a text to the attribute's value, and check it. Raises `ValueError`.

    The checks are in the attribute's metadata, and the constructor does not run them. So a simulation may use values that a user may not.
    """
    matches_re(attribute.metadata["form"], re.DOTALL)(None, attribute, text)
    value = _converter().structure(text, attribute.metadata["type"])
    for check in attribute.metadata["checks"]:
        check(None, attribute, value)
    return value


def _field(
    default: Any, doc: str, kind: Any, expects: str, *checks: Check, form: str = ".*", key: str | None = None, secret: bool = False
) -> Any:
    """Declare an attribute of a config class, with all that `read` and the manual need in its metadata.

    `kind` is the value's type. `form` is a pattern for the text, and `checks` are for the value. `expects` describes the valid values, for
    the error message. `key` is needed only if the key is not the attribute's name in camelCase. No answer, output or error shows a `secret`
    value.
    """
    metadata = {"type": kind, "form": form, "checks": checks, "expects": expects, "key": key, "doc": doc, "secret": secret}
    return attrs.field(default=default, repr=not secret, metadata=metadata)


def _check_that(function: Callable[[Any], object]) -> Check:
    """A check that `function(value)` is true."""

    def check(_: object, __: object, value: Any) -> None:
        if not function(value):
            raise ValueError(value)

    return check


def whole(default: Any, doc: str, low: int = 0, high: int = INT_MAX, *, key: str | None = None, multiple: int = 1) -> Any:
    """An integer from `low` to `high`, both inclusive."""
    step = f" that is a multiple of {multiple}" if multiple > 1 else ""
    expects = f"a whole number from {low} to {high}{step}, in plain digits"
    return _field(default, doc, int, expects, ge(low), le(high), _check_that(lambda n: not n % multiple), form="[+-]?[0-9]{1,19}", key=key)


def copies(default: str, doc: str) -> Any:
    """A number of replicas (at least 1) or `all`, kept as text."""
    return _field(default, doc, Copies, "a whole number from 1 to 999, or all", _check_that(bool), form="(?i:all)|[0-9]{1,3}")


def flag(default: Any, doc: str, *, key: str | None = None) -> Any:
    return _field(default, doc, bool, "true or false", key=key)


def text(default: str, doc: str, *, key: str | None = None) -> Any:
    return _field(default, doc, str, "a text", key=key)


def password(doc: str, *, key: str) -> Any:
    return _field("", doc, str, "a text", key=key, secret=True)


def several(default: str, form: str, expects: str, doc: str, *, key: str) -> Any:
    """One or more texts that match the pattern `form`, separated by commas."""
    return _field(default, doc, str, f"{expects}, separated by ','", form=rf"{form}(\s*,\s*{form})*", key=key)


def name(default: str, doc: str, *, length_max: int = 127) -> Any:
    """The name of a topic."""
    expects = f"at most {length_max} letters, digits, '-', '_', '%' or '|'"
    return _field(default, doc, str, expects, max_len(length_max), form="[%|a-zA-Z0-9_-]*")


def group_name(default: str, doc: str) -> Any:
    """A cluster or broker name. It becomes a topic name and a folder too. Like a host name, it may have dots inside."""
    expects = "at most 127 letters, digits, '-', '_', '%' or '|', with single dots between them"
    return _field(default, doc, str, expects, max_len(127), form=r"([%|a-zA-Z0-9_-]+(\.[%|a-zA-Z0-9_-]+)*)?")


def choice(default: str, options: tuple[str, ...], doc: str, *, key: str | None = None) -> Any:
    return _field(default, doc, str, " or ".join(options), in_(options), key=key)


def path(default: str, doc: str) -> Any:
    return _field(default, doc, str, "one path (several, separated by commas, are not supported)", form="[^,\0]*")


def parse_endpoints(value: str) -> tuple[str, ...]:
    """`host:port` texts of a list separated by ";" (or ","). Raises `ValueError`."""
    found = tuple(part.strip() for part in re.split("[;,]", value) if part.strip())
    for part in found:
        match = _ENDPOINT.fullmatch(part)
        if not match or not 0 < int(match[2]) < 65536:
            raise ValueError(part)
    return found


def is_loopback(ip: str) -> bool:
    """Whether the text is a loopback address or "localhost". It looks up no name."""
    try:
        return ip_address(ip.strip("[]")).is_loopback
    except ValueError:
        return ip == "localhost"


def plain_host(text: str) -> str:
    """Bring a host name or IP address into one spelling, so that it can be compared: in lower case, without brackets or a final dot."""
    try:
        return str(ip_address(text.strip("[]")))
    except ValueError:
        return text.lower().removesuffix(".")


def parse_hosts(value: str) -> tuple[str, ...]:
    """The host names and IP addresses in a list separated by ";" (or ","). Raises `ValueError`."""
    found: list[str] = []
    for host in map(plain_host, filter(None, map(str.strip, re.split("[;,]", value)))):
        try:
            is_host = not ip_address(host).is_unspecified
        except ValueError:
            is_host = _HOST_NAME.fullmatch(host) is not None
        if not is_host or host in found:
            raise ValueError(f"{host!r} is {'repeated' if is_host else 'not the name or address of a machine'}")
        found.append(host)
    return tuple(found)


def hosts(doc: str) -> Any:
    expects = "different host names or IP addresses without a port, separated by ';'"
    return _field("", doc, str, expects, _check_that(lambda value: not value or parse_hosts(value)))


def peer_entries(value: str) -> list[tuple[str, str]]:
    """The ids and addresses in a list such as `n0-host:port;n1-host:port`. It checks neither."""
    entries = (entry.partition("-") for entry in value.split(";") if entry.strip())
    return [(member.strip(), address.strip()) for member, _, address in entries]


def endpoints(default: str, doc: str) -> Any:
    return _field(default, doc, Endpoints, "host:port, several separated by ';'")


def endpoint(default: str, doc: str) -> Any:
    return _field(default, doc, Endpoints, "one host:port", _check_that(lambda value: ";" not in value))


def parse_group_endpoints(value: str) -> dict[str, str]:
    """The `host:port` of each broker group in a list such as `a=host:port;b=host:port`. Raises `ValueError`."""
    found: dict[str, str] = {}
    for entry in filter(str.strip, re.split("[;,]", value)):
        group, _, address = map(str.strip, entry.partition("="))
        if not group or not parse_endpoints(address) or group in found or address in found.values():
            raise ValueError(entry)
        found[group] = address
    return found


def group_endpoints(doc: str) -> Any:
    expects = "brokerName=host:port, several separated by ';', with each name and each address only once"
    return _field("", doc, str, expects, lambda _, __, value: parse_group_endpoints(value))


def parse_ips(value: str) -> frozenset[str]:
    """The addresses in a list separated by ";" (or ","), spelled as a socket does. Raises `ValueError`."""
    return frozenset(str(ip_address(part.strip())) for part in re.split("[;,]", value) if part.strip())


def ips(doc: str) -> Any:
    return _field("", doc, str, "IP addresses without a port, separated by ';'", lambda _, __, value: parse_ips(value))


def parse_networks(value: str) -> tuple[IPv4Network | IPv6Network, ...]:
    """The networks in a list separated by ";" (or ","). An address is a network of its own. Raises `ValueError`."""
    return tuple(ip_network(part.strip()) for part in re.split("[;,]", value) if part.strip())


def networks(doc: str) -> Any:
    expects = "IP addresses, or networks such as 10.0.0.0/8 with no bits set after the prefix, separated by ';'"
    return _field("", doc, str, expects, lambda _, __, value: parse_networks(value))


def delay_levels(default_ms: tuple[int, ...], doc: str) -> Any:
    """A list of delays, such as `1s 5s 1m`. Each default is written in the largest unit that divides it."""
    default = " ".join(next(f"{ms // size}{unit}" for unit, size in reversed(DELAY_UNITS_MS.items()) if not ms % size) for ms in default_ms)
    return _field(
        default, doc, str, "numbers with a unit s, m, h or d, separated by blanks, as in '1s 5s 1m 2h'", _check_that(parse_delay_levels)
    )


def parse_hours(value: str) -> tuple[int, ...]:
    """Hours of the day of a text like `04` or `04;16`. Raises `ValueError`."""
    hours = tuple(int(part) for part in value.split(";") if part.strip())
    if not hours or not all(0 <= hour < 24 for hour in hours):
        raise ValueError
    return hours


def hours(default: str, doc: str) -> Any:
    return _field(default, doc, str, "hours of the day from 00 to 23, several separated by ';'", _check_that(parse_hours))


def parse_credentials(value: str, names: tuple[str, str]) -> Credentials | None:
    """The user in a JSON object with the two members `names`; None for an empty text. Raises `ValueError`."""
    if not value:
        return None
    found = json.loads(value)
    texts = [found.get(name) for name in names] if isinstance(found, dict) else [None]
    if not all(isinstance(text, str) and text.strip() for text in texts):
        raise ValueError
    return Credentials(found[names[0]], found[names[1]])


def credentials(names: tuple[str, str], doc: str) -> Any:
    """A secret JSON object with a user's name and password. `names` are the names of these two members."""
    expects = f'JSON of the form {{"{names[0]}":"...","{names[1]}":"..."}}'
    return _field("", doc, str, expects, lambda _, __, value: parse_credentials(value, names), secret=True)


def parse_codes(value: str) -> frozenset[int]:
    return frozenset(int(part) for part in value.split(",") if part.strip())


def codes(doc: str) -> Any:
    return _field("", doc, str, "request codes, separated by ','", lambda _, __, value: parse_codes(value))


def shown(attribute: attrs.Attribute[Any], text: str) -> str:
    """The text of a value, or stars for a secret."""
    return "******" if text and attribute.metadata["secret"] else text


def key_of(attribute: attrs.Attribute[Any]) -> str:
    """The attribute's camelCase key, as Apache and the files spell it."""
    return attribute.metadata["key"] or re.sub(r"_(\w)", lambda found: found[1].upper(), attribute.name)


def in_java(value: object) -> str:
    """A value as Java prints it."""
    return str(value).lower() if isinstance(value, bool) else str(value)
