"""The broker's table of users, with their passwords, policies and limits for sends. `guard` checks requests against it. No Trio.

A broker needs the passwords themselves to check a signature. So it keeps them *sealed*, which means encrypted and bound to the user's
rights: in the file, in the log and on the way to a slave. The key comes from innerClientAuthenticationCredentials, which all brokers of a
group share. Nobody without it can read a password, or give a user other rights. While that secret changes, a broker also opens the other
secret's seals, and replaces them with its own.

The two users of the configuration are not in the table. They are Super users, and work on a broker with an empty store.

Source: ref:features#5.2, #A2. Upholds P-ACC-3, P-ACC-4.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import msgspec
from msgspec.structs import replace

from trmq.broker.tables.table import WHOLE, Entry, Key, Table
from trmq.config import BrokerConfig
from trmq.config.fields import INNER_USER, parse_credentials
from trmq.credentials import Credentials
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import Body, body_pieces, decode_body, decode_table
from trmq.wire.codes import RequestCode
from trmq.wire.fastjson import Steps

from .policy import Entry as PolicyEntry
from .policy import Policy, invalid, may_have_lost

if TYPE_CHECKING:
    from .seal import Seal

PATH = "trmq/users.json"
COPIED_BELOW = "copiedBelow"
"""In the answer to TRMQ_GET_USERS: the table has each change below this log offset."""

# Why there are limits: a user must fit into one record of the log, and the whole table into one answer.
USERS_MAX = 10_000
USER_BYTES_MAX = 64 << 10
TABLE_BYTES_MAX = 8 << 20

TOO_LARGE = f"the policies of one user may take at most {USER_BYTES_MAX} bytes: use prefixes, such as Topic:shop-*"


class User(msgspec.Struct, frozen=True, rename="camel"):
    """A user as the file and the log store it. `entries` are its policies, and `sealed` is its sealed password."""

    name: str
    is_super: bool = False
    enabled: bool = True
    entries: tuple[PolicyEntry, ...] = ()
    sealed: bytes = b""
    sealed_old: bytes | msgspec.UnsetType = msgspec.UNSET
    """The old password, while it overlaps with the new one. Earlier releases ignore it, and accept only the new one."""

    @property
    def rights(self) -> object:
        """The values to which the password is bound. If one of them is changed, the seal does not open."""
        return self.name, self.is_super, self.enabled, self.entries

    def with_passwords(self, seal: Seal, passwords: Sequence[bytes]) -> User:
        """A copy of this user with `passwords` sealed: the present one, and perhaps the old one.

        The old password is bound to the new one's seal, so nobody can put a revoked one in its place.
        """
        sealed = seal.close(passwords[0], self.rights)
        return replace(self, sealed=sealed, sealed_old=seal.close(passwords[1], sealed) if passwords[1:] else msgspec.UNSET)

    def passwords(self, seal: Seal) -> tuple[bytes, ...]:
        """The present password, and then the old one if there is one. Empty if the seal does not open."""
        if not (password := seal.open(self.sealed, self.rights)):
            return ()
        old = seal.open(self.sealed_old, self.sealed) if self.sealed_old else None
        return (password, old) if old else (password,)


class Users(Body):
    """The file, and the answer to TRMQ_GET_USERS."""

    users: dict[str, User] = msgspec.field(default_factory=dict)
    send_rates: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    """The limits for sends, by user.

    They are not in `User`, so that its form and its seal stay those of earlier releases. These releases ignore this field.
    """


class Account(NamedTuple):
    """A user with its passwords in clear text and its `Policy`, ready for checking requests."""

    user: User
    secrets: tuple[bytes, ...]
    """Its password, and then the other one that is accepted during a change."""
    policy: Policy

    @property
    def secret(self) -> bytes:
        return self.secrets[0]

    def __repr__(self) -> str:
        return f"<Account {self.user.name}>"


def _seal_of(credentials: Credentials) -> Seal:
    """The `Seal` for this secret. The import is late, because that module needs the extra [acl]."""
    from .seal import Seal

    return Seal(credentials)


class UserEntry(Entry, tag="user", frozen=True):
    """The change of a user, as the log stores it. The password is sealed. `user` is None for a deleted user."""

    user: User | None

    @classmethod
    def read(cls, table: UserTable, name: str, part: None) -> Self:
        return cls(name, table.table.get(name))

    def apply(self, table: UserTable) -> None:
        table.put(self.name, self.user)


class SendRateEntry(Entry, tag="sendRate", frozen=True):
    """The messages that a user may send in a second. 0: no limit."""

    rate: int

    needs_own_record = True

    @classmethod
    def read(cls, table: UserTable, name: str, part: None) -> Self:
        return cls(name, table.send_rates.get(name, 0))

    def apply(self, table: UserTable) -> None:
        table.limit_sends(self.name, self.rate)


class UserTable(Table):
    """The users of a broker. `changed` is called after each change, so that the table is written.

    Invariants: `_sizes` has the keys of `table`, and `_bytes` is the sum of its values. A configured user hides a user of the table that
    has the same name.
    """

    path = PATH
    kinds = (UserEntry, SendRateEntry)
    decides_access = True

    def __init__(self, config: BrokerConfig, changed: Callable[[], None]) -> None:
        self._changed = changed
        former = parse_credentials(config.former_inner_client_authentication_credentials, INNER_USER)
        self._seal = None if config.inner_credentials is None else _seal_of(config.inner_credentials)
        self._other_seals = [_seal_of(one) for one in (*config.inner_users[1:], former) if one is not None]
        """The seals of the second and the former inner secret. They only open; `put` seals again with `_seal`."""
        self.copied_by = RequestCode.TRMQ_GET_USERS if self.can_seal else None
        passwords: dict[str, list[bytes]] = {}
        for one in dict.fromkeys(config.configured_users):
            passwords.setdefault(one.access_key, []).append(one.secret_key.encode())
        self.configured = {name: Account(User(name, is_super=True), tuple(own), Policy(())) for name, own in passwords.items()}
        """The accounts of the users in the configuration. A name that is configured with two passwords accepts both."""
        self.table: dict[str, User] = {}
        self.send_rates: dict[str, int] = {}
        """The messages that a user may send in a second, for the users that have a limit."""
        self.changes = 0
        """Grows with each change of a user or of a limit, so that a decision about a request can be kept until then."""
        self._sizes: dict[str, int] = {}
        """The size of each user as JSON, in bytes."""
        self._bytes = 0
        self._accounts: dict[str, Account | None] = dict(self.configured)
        """A cache for `account`. None stands for a seal that does not open."""
        self.on_loss: Callable[[str, Set[bytes]], None] = lambda name, passwords: None
        """Called with a user's name and some passwords: a client that signs with one of them may have lost a right."""
        self.on_put: Callable[[], None] = lambda: None
        """Called after a user was added, changed or removed."""

    @property
    def can_seal(self) -> bool:
        return self._seal is not None

    def get(self, name: str) -> User | None:
        return self.configured[name].user if name in self.configured else self.table.get(name)

    def account(self, name: str) -> Account | None:
        """The user with its passwords opened. None for an unknown user, and for one whose seal does not open."""
        if name not in self._accounts and (user := self.table.get(name)) is not None:
            secrets = self.passwords_of(user)
            self._accounts[name] = Account(user, secrets, Policy(user.entries)) if secrets else None
        return self._accounts.get(name)

    def passwords_of(self, user: User) -> tuple[bytes, ...]:
        """Open the user's passwords with the first secret of this broker that fits. Empty if none fits."""
        seals = () if self._seal is None else (self._seal, *self._other_seals)
        return next(filter(None, map(user.passwords, seals)), ())

    def save(self, user: User, *passwords: bytes) -> None:
        """Seal and keep a new or changed user. Raises `RemoteProtocolError` if it would grow beyond a limit."""
        assert self._seal is not None
        sealed = user.with_passwords(self._seal, passwords)
        size = len(msgspec.json.encode(sealed))
        before = self._sizes.get(user.name, 0)
        # `false` is one byte longer than `true`, and a user has two flags. Disabling or demoting a user must work even at a limit.
        grows = size > before + 2
        if grows and size > USER_BYTES_MAX:
            raise invalid(TOO_LARGE)
        if grows and (self._bytes + size - before > TABLE_BYTES_MAX or (not before and len(self.table) >= USERS_MAX)):
            raise invalid(f"a broker stores at most {USERS_MAX} users and {TABLE_BYTES_MAX} bytes of policies: delete some")
        self.put(user.name, sealed)

    def put(self, name: str, user: User | None) -> None:
        """Set a sealed user, or remove it with its limit for sends if `user` is None. Unlike `save`, it checks no size."""
        # The inner secret is being changed, so the user may be sealed with the other one. Seal it with this broker's own.
        if user and self._seal and self._other_seals and (passwords := self.passwords_of(user)):
            user = user.with_passwords(self._seal, passwords)
        if user != self.table.get(name):
            old = self._accounts.get(name)
            self._set(name, user)
            self._changed()
            self.on_put()
            if old is not None and (weakened := _weakened(old, self.account(name))):
                self.on_loss(name, weakened)
        # Write a record even if nothing has changed. This may be a repeated request, and the record of the first one may be missing.
        self.on_change(UserEntry, name)
        if user is None and name in self.send_rates:
            self.limit_sends(name, 0)

    def limit_sends(self, name: str, rate: int) -> None:
        """Set how many messages the user may send in a second. 0 removes the limit."""
        if rate != self.send_rates.get(name, 0):
            self.send_rates[name] = rate
            if not rate:
                del self.send_rates[name]
            self.changes += 1
            self._changed()
        self.on_change(SendRateEntry, name)

    def _set(self, name: str, user: User | None) -> None:
        """Store or remove the user, update the sizes, and drop its cached account."""
        self.changes += 1
        if name not in self.configured:
            self._accounts.pop(name, None)
        self._bytes -= self._sizes.pop(name, 0)
        if user is None:
            del self.table[name]
        else:
            self._sizes[name] = len(msgspec.json.encode(user))
            self.table[name] = user
            self._bytes += self._sizes[name]

    def replace(self, text: bytes) -> Steps[None]:
        found = yield from decode_table(text, Users)
        pace = Pace()
        rates = found.send_rates or {}
        for name in {**self.table, **self.send_rates, **found.users}:
            self.put(name, found.users.get(name))
            if name in rates or name in self.send_rates:
                self.limit_sends(name, rates.get(name, 0))
            if pace.due():
                yield

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        yield from (((UserEntry, name), WHOLE) for name in list(self.table))
        yield from (((SendRateEntry, name), WHOLE) for name in list(self.send_rates))

    def encode(self) -> Iterable[bytes]:
        return body_pieces(Users(dict(self.table), dict(self.send_rates) or msgspec.UNSET))

    def load(self, text: bytes | None) -> None:
        found = decode_body(text, Users) if text else Users()
        for name, user in found.users.items():
            self.put(name, user)
        for name, rate in (found.send_rates or {}).items():
            self.limit_sends(name, rate)


def _weakened(old: Account, new: Account | None) -> set[bytes]:
    """The passwords of `old` that may allow less after this change.

    These are all of them if the user may have lost a right, and otherwise those that are not accepted any more.
    """
    if new is None or not new.user.enabled or old.user.is_super > new.user.is_super or may_have_lost(old.user.entries, new.user.entries):
        return set(old.secrets)
    return set(old.secrets).difference(new.secrets)
