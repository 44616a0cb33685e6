"""The table of users with their policies. No Trio.

A broker needs the passwords themselves to check a signature. So it keeps them *sealed*: in the file, in the log and on the way to a slave.
The key comes from innerClientAuthenticationCredentials, which all brokers of a group share. The seal is an HMAC of the whole user, and also
the IV of a SHAKE stream that hides the password (SIV). So nobody without the key can read a password, or give a user other rights.

The two users of the configuration are not in the table. They are Super users, and work on a broker with an empty store.

Source: ref:features#5.2, #A2. Upholds P-ACC-3, P-ACC-4.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Iterable, Mapping
from hashlib import shake_256
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from trmq.config import BrokerConfig
from trmq.config.broker import FIRST_USER, INNER_USER
from trmq.config.fields import parse_credentials
from trmq.credentials import Credentials
from trmq.wire.bodies import Body, body_pieces, decode_body
from trmq.wire.fastjson import Steps

from .policy import Entry, Policy, invalid, may_have_lost

PATH = "trmq/users.json"
USERS_MAX, USER_BYTES_MAX, TABLE_BYTES_MAX = 10_000, 64 << 10, 8 << 20
"""A user is one change in the log, and the table is one answer."""
TOO_LARGE = f"the policies of one user may take {USER_BYTES_MAX} bytes: use prefixes, such as Topic:shop-*"
BYTES_A_STEP = 64 << 10
TAG_BYTES, BLOCK_BYTES = 16, 32


class User(msgspec.Struct, frozen=True, rename="camel"):
    name: str
    is_super: bool = False
    enabled: bool = True
    entries: tuple[Entry, ...] = ()
    sealed: bytes = b""


class Users(Body):
    """The file, and the answer to TRMQ_GET_USERS."""

    users: dict[str, User] = msgspec.field(default_factory=dict)


class Account(NamedTuple):
    """A user whose seal is open."""

    user: User
    secret: bytes
    policy: Policy

    def __repr__(self) -> str:
        return f"<Account {self.user.name}>"


class Seal:
    def __init__(self, credentials: Credentials) -> None:
        secret = credentials.secret_key.encode()
        self._tag_key, self._stream_key = (hmac.digest(secret, use, "sha256") for use in (b"trmq users: tag", b"trmq users: stream"))

    def close(self, user: User, password: bytes) -> User:
        padded = password + b"\x80" + bytes(-(len(password) + 1) % BLOCK_BYTES)
        tag = self._tag(user, padded)
        return replace(user, sealed=tag + self._masked(tag, padded))

    def open(self, user: User) -> bytes | None:
        """The password. None if the user was sealed with another key, or was changed since."""
        tag = user.sealed[:TAG_BYTES]
        padded = self._masked(tag, user.sealed[TAG_BYTES:])
        return padded.rstrip(b"\0")[:-1] if hmac.compare_digest(tag, self._tag(user, padded)) else None

    def _tag(self, user: User, padded: bytes) -> bytes:
        text = msgspec.json.encode([user.name, user.is_super, user.enabled, user.entries, padded])
        return hmac.digest(self._tag_key, text, "sha256")[:TAG_BYTES]

    def _masked(self, tag: bytes, data: bytes) -> bytes:
        return (int.from_bytes(data) ^ int.from_bytes(shake_256(self._stream_key + tag).digest(len(data)))).to_bytes(len(data))


class UserTable:
    """`changed` is called after each change, so that the table is written."""

    def __init__(self, config: BrokerConfig, changed: Callable[[], None]) -> None:
        self._changed = changed
        former = parse_credentials(config.former_inner_client_authentication_credentials, INNER_USER)
        self._seal, self._former = (None if one is None else Seal(one) for one in (config.inner_credentials, former))
        self.configured = {
            one.access_key: Account(User(one.access_key, is_super=True), one.secret_key.encode(), Policy(()))
            for one in (parse_credentials(config.init_authentication_user, FIRST_USER), config.inner_credentials)
            if one is not None
        }
        self.table: dict[str, User] = {}
        self._sizes: dict[str, int] = {}
        self._bytes = 0
        self._accounts: dict[str, Account | None] = dict(self.configured)
        self.on_entry: Callable[[str], None] | None = None
        """An elected master writes the user into the log."""
        self.on_loss: Callable[[str], None] = lambda name: None
        """The user may have lost a right, or has another password."""

    @property
    def can_seal(self) -> bool:
        return self._seal is not None

    def get(self, name: str) -> User | None:
        return self.configured[name].user if name in self.configured else self.table.get(name)

    def account(self, name: str) -> Account | None:
        """None for an unknown user, and for one whose seal does not open."""
        if name not in self._accounts and (user := self.table.get(name)) is not None:
            secret = None if self._seal is None else self._seal.open(user)
            self._accounts[name] = Account(user, secret, Policy(user.entries)) if secret else None
        return self._accounts.get(name)

    def save(self, user: User, password: bytes) -> None:
        """Seal and keep a new or changed user. Raises `RemoteProtocolError` if it would grow beyond a limit."""
        assert self._seal is not None
        sealed = self._seal.close(user, password)
        size, before = len(msgspec.json.encode(sealed)), self._sizes.get(user.name, 0)
        grows = size > before + 2  # `false` is longer than `true`
        if grows and size > USER_BYTES_MAX:
            raise invalid(TOO_LARGE)
        if grows and (self._bytes + size - before > TABLE_BYTES_MAX or (not before and len(self.table) >= USERS_MAX)):
            raise invalid(f"a broker keeps {USERS_MAX} users and {TABLE_BYTES_MAX} bytes of policies: delete some")
        self.put(user.name, sealed)

    def put(self, name: str, user: User | None) -> None:
        """Set or remove a sealed user."""
        if self.on_entry is not None:  # also without a change: the record of a repeated request may be missing
            self.on_entry(name)
        if user is not None and self._seal is not None and self._former is not None and (password := self._former.open(user)):
            user = self._seal.close(user, password)
        if user != self.table.get(name):
            old = self._accounts.get(name)
            self._set(name, user)
            self._changed()
            if old is not None and _lost(old, self.account(name)):
                self.on_loss(name)

    def _set(self, name: str, user: User | None) -> None:
        if name not in self.configured:
            self._accounts.pop(name, None)
        self._bytes -= self._sizes.pop(name, 0)
        if user is None:
            del self.table[name]
        else:
            self.table[name], self._sizes[name] = user, len(msgspec.json.encode(user))
            self._bytes += self._sizes[name]

    def take_over(self, users: Mapping[str, User]) -> Steps[None]:
        """Make this table equal to a master's."""
        done = 0
        for name in {**self.table, **users}:
            self.put(name, users.get(name))
            if (done := done + self._sizes.get(name, 100)) > BYTES_A_STEP:
                done = 0
                yield

    def encode(self) -> Iterable[bytes]:
        return body_pieces(Users(dict(self.table)))

    def load(self, text: bytes | None) -> None:
        """Raises `RemoteProtocolError`."""
        for name, user in decode_body(text, Users).users.items() if text else ():
            self.put(name, user)


def _lost(old: Account, new: Account | None) -> bool:
    if new is None or new.secret != old.secret or not new.user.enabled or old.user.is_super > new.user.is_super:
        return True
    return may_have_lost(old.user.entries, new.user.entries)
