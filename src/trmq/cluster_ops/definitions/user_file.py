"""Reads and writes the file of `trmq user export` and `trmq user apply`, and reads the file of passwords.

Entries are checked with the broker's own rules. A file of definitions has its users in the same form.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
import msgspec

from trmq.broker.services.access.policy import Entry, checked_entry
from trmq.broker.services.access.users import TOO_LARGE, USER_BYTES_MAX
from trmq.broker.services.access.users import User as StoredUser
from trmq.broker.serving.handlers.admin.access import NAME, PASSWORD_BYTES_MAX
from trmq.errors import ConfigError
from trmq.wire.bodies.access import PolicyEntryInfo
from trmq.wire.limits import RATES

from .document import Document


class User(StoredUser, frozen=True):
    """A user with its policy entries and its rate limit, but without a password.

    `send_rate` is the limit in messages a second, or 0 for none. Brokers keep that beside the user.
    """

    send_rate: int = 0


Users = Mapping[str, User]


@attrs.frozen
class WrittenEntry:
    """One policy entry as the file has it. The attributes are the JSON keys."""

    resource: str
    actions: list[str]
    decision: str = "Allow"
    ips: list[str] = attrs.Factory(list)
    default: bool = False


@attrs.frozen
class WrittenUser:
    """One user as the file has it. The attributes are the JSON keys."""

    super: bool = False
    enabled: bool = True
    policies: list[WrittenEntry] = attrs.Factory(list)
    send_rate: int | None = None


def written_users(users: Users) -> dict[str, dict[str, Any]]:
    """Translate users into the JSON value of the file's key "users", sorted by name."""

    def written(entry: Entry) -> WrittenEntry:
        return WrittenEntry(entry.resource, [*entry.actions], "Allow" if entry.allows else "Deny", [*entry.source_ips], entry.is_default)

    def members(user: User) -> dict[str, Any]:
        whole = WrittenUser(user.is_super, user.enabled, [*map(written, user.entries)], user.send_rate or None)
        return attrs.asdict(whole, filter=lambda _, value: value is not None)

    return {name: members(user) for name, user in sorted(users.items())}


def encode_users(users: Users) -> str:
    return json.dumps({"users": written_users(users)}, indent=2)


def read_users(path: Path) -> Users:
    """Read and check a file that has only users. Raises `ConfigError`."""
    document = Document(path)
    if "users" not in document.members((), ("users",)):
        raise ConfigError(f"{document.name} lacks the field users: `trmq user export` shows the format")
    return users_in(document)


def users_in(document: Document) -> Users:
    """Read and check the users under the document's key "users". Raises `ConfigError`."""
    users = {}
    for name, written in document.read(("users",), dict[str, WrittenUser]).items():
        with document.at(("users", name), f"user {name[:128]!r}"):
            users[name] = checked_user(name, written)
    return users


def checked_user(name: str, written: WrittenUser) -> User:
    """Translate one user of the file. Raises `ConfigError` if its name, an entry, its rate or its size is not allowed."""
    if not NAME.fullmatch(name):
        raise ConfigError("a name must have 1 to 128 letters, digits or . @ % | + - _")
    entries: dict[tuple[bool, str], Entry] = {}
    for one in written.policies:
        entry = checked_entry(PolicyEntryInfo(one.actions, one.decision, one.resource, one.ips), "Default" if one.default else None)
        if any(char.isspace() for char in entry.resource):
            raise ConfigError(f"the resource {entry.resource!r} has a space, so it matches no name: remove the space")
        if entries.setdefault(entry.key, entry) != entry:
            raise ConfigError(f"there are two entries for {entry.resource}: give one")
    if written.send_rate is not None and written.send_rate not in RATES:
        raise ConfigError(f"give send_rate in messages a second, from {RATES.start} to {RATES.stop - 1}, or leave it out")
    user = User(name, written.super, written.enabled, tuple(entries.values()), send_rate=written.send_rate or 0)
    if len(msgspec.json.encode(user)) > USER_BYTES_MAX:
        raise ConfigError(TOO_LARGE)
    return user


def read_passwords(path: Path) -> dict[str, str]:
    """Read a file that maps the names of users to their passwords. Raises `ConfigError`, which never shows a password."""
    document = Document(path)
    if not isinstance(data := document.data, dict):
        raise ConfigError(f'{document.name} is not a JSON object: write it as {{"NAME": "PASSWORD"}}')
    for name, password in data.items():
        if not (isinstance(password, str) and password.strip() and len(password.encode()) <= PASSWORD_BYTES_MAX):
            raise document.error((name,), f"the password of {name[:128]!r} must be text in quotes, with 1 to {PASSWORD_BYTES_MAX} bytes")
    return data
