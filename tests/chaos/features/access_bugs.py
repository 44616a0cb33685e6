"""Seeded bugs of access control."""

from __future__ import annotations

from support.seeded import Patch, bug
from trmq.broker.services.access import guard, policy, seal, users
from trmq.remoting import authenticator
from trmq.route import service
from trmq.wire import signature
from trmq.wire.bodies import decode_body, encode_body


@bug("P-ACC-1")
def body_is_not_signed(patch: Patch) -> None:
    original = signature.signature
    for module in (signature, authenticator):
        patch.setattr(module, "signature", lambda secret, values, body: original(secret, values, b""))


@bug("P-ACC-1")
def stamp_is_ignored(patch: Patch) -> None:
    patch.setattr(signature.Stamps, "take", lambda *args: True)


@bug("P-ACC-2")
def changed_user_stays_cached(patch: Patch) -> None:
    patch.setattr(users.UserTable, "_set", lambda table, name, user: table.table.update({name: user}))


@bug("P-ACC-2", seeds=range(44, 140, 4))
def users_are_not_written(patch: Patch) -> None:
    """Only a new user or a first entry reaches the disk."""
    original = users.UserTable.__init__

    def init(table, config, changed):
        original(table, config, lambda: all(user.enabled and len(user.entries) < 2 for user in table.table.values()) and changed())

    patch.setattr(users.UserTable, "__init__", init)


@bug("P-ACC-3", seeds=range(67, 160, 4))
def users_are_not_replicated(patch: Patch) -> None:
    """The log's changes are ignored, and a copy adds only new users."""
    patch.setattr(users.UserEntry, "apply", lambda entry, table: None)
    original = users.UserTable.replace

    def replace(table, text):
        return original(table, encode_body(users.Users(decode_body(text, users.Users).users | table.table)))

    patch.setattr(users.UserTable, "replace", replace)


@bug("P-ACC-4")
def password_is_not_sealed(patch: Patch) -> None:
    patch.setattr(seal.Seal, "close", lambda self, password, rights: password)
    patch.setattr(seal.Seal, "open", lambda self, sealed, rights: sealed)


@bug("P-ACC-5")
def held_pull_outlives_its_right(patch: Patch) -> None:
    patch.setattr(guard.Guard, "_disconnect", lambda *args: None)


@bug("P-ACC-6")
def name_server_checks_no_change(patch: Patch) -> None:
    patch.setattr(service, "is_public", lambda command: True)


@bug("P-ACC-7")
def each_user_is_a_super_user(patch: Patch) -> None:
    patch.setattr(policy.Policy, "allows", lambda self, need, ip: True)


@bug("P-ACC-8")
def a_guess_is_refused_at_once(patch: Patch) -> None:
    patch.setattr(authenticator, "_delay", lambda *args, **options: None)
