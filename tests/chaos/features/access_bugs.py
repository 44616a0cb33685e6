"""Seeded bugs of access control."""

from __future__ import annotations

import pytest

from chaos.features.registry import mutant
from trmq.broker.access import guard, seal, users
from trmq.wire import signature
from trmq.wire.bodies import decode_body, encode_body


@mutant("P-ACC-1")
def body_is_not_signed(patch: pytest.MonkeyPatch) -> None:
    original = signature.signature
    for module in (signature, guard):
        patch.setattr(module, "signature", lambda secret, values, body: original(secret, values, b""))


@mutant("P-ACC-1")
def stamp_is_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guard.Guard, "_stamp_problem", lambda *args: None)


@mutant("P-ACC-2")
def changed_user_stays_cached(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(users.UserTable, "_set", lambda table, name, user: table.table.update({name: user}))


@mutant("P-ACC-2", seeds=range(44, 140, 4))
def users_are_not_written(patch: pytest.MonkeyPatch) -> None:
    """Only a new user or a first entry reaches the disk."""
    original = users.UserTable.__init__

    def init(table, config, changed):
        original(table, config, lambda: all(user.enabled and len(user.entries) < 2 for user in table.table.values()) and changed())

    patch.setattr(users.UserTable, "__init__", init)


@mutant("P-ACC-3", seeds=range(2, 48, 4))
def users_are_not_replicated(patch: pytest.MonkeyPatch) -> None:
    """The log's changes are ignored, and a copy adds only new users."""
    patch.setattr(users.UserEntry, "apply", lambda entry, table: None)
    original = users.UserTable.replace

    def replace(table, text):
        return original(table, encode_body(users.Users(decode_body(text, users.Users).users | table.table)))

    patch.setattr(users.UserTable, "replace", replace)


@mutant("P-ACC-4")
def password_is_not_sealed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(seal.Seal, "close", lambda self, password, rights: password)
    patch.setattr(seal.Seal, "open", lambda self, sealed, rights: sealed)


@mutant("P-ACC-5")
def held_pull_outlives_its_right(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guard.Guard, "_disconnect", lambda self, name: None)
