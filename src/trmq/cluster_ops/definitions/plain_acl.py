"""Translates the accounts of Apache's ACL 1.0 into users. No user gets a right that its account lacks in some release of Apache.

How Apache judges a request:

* A request from an address of a white list passes without a password or a right. So those lists restrict nothing.
* An entry for the exact name replaces the default. There are no patterns, and the last entry for a name counts.
* A right is PUB, SUB, PUB|SUB or SUB|PUB. Each other word, also ANY, is DENY, and so is a missing default.
* A group is the topic `%RETRY%GROUP`, and needs SUB.
* An admin without entries may do everything. The entries of an admin bind it in 4.9 and 5.1.0, but not from 5.1.4 on.

Source: Apache 4.9.7 and 5.3.2, `PlainPermissionManager#validate`, `PlainPermissionChecker#check`, `Permission#parsePermFromString`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import attrs

from trmq.broker.services.access.policy import is_internal
from trmq.broker.serving.handlers.admin.access import PASSWORD_BYTES_MAX
from trmq.errors import ConfigError
from trmq.message import RETRY_PREFIX
from trmq.wire.names import check_group, check_topic

from .plain_acl_file import GLOBAL_ADDRESSES, Account, AclFile
from .user_file import User, WrittenEntry, WrittenUser, checked_user

ACTIONS = {"PUB": ["Pub"], "SUB": ["Sub"], "PUB|SUB": ["Pub", "Sub"], "SUB|PUB": ["Pub", "Sub"], "DENY": [], "": []}
KEY_CHARS_MIN = 7
"""Apache loads no file with a shorter name or password."""
YES = ("true", "yes", "on")
NO = ("false", "no", "off", "")
ONLY_SEND_AND_CONSUME = (
    "Apache lets each account run most commands of mqadmin, such as consumerProgress. A Normal user can only send and consume: "
    "add the actions Get and List where a tool needs them"
)


@attrs.define
class Conversion:
    """The users with their passwords, and a sentence for each thing that is not carried over. No sentence has a password."""

    users: dict[str, User] = attrs.Factory(dict)
    passwords: dict[str, str] = attrs.field(factory=dict, repr=False)
    notes: list[str] = attrs.Factory(list)


def convert(files: Sequence[AclFile]) -> Conversion:
    """Translate the accounts of one broker's files. An account that cannot become a user is left out, with a note."""
    done = Conversion()
    by_name: dict[str, list[Account]] = {}
    for file in files:
        if file.global_addresses:
            remedy = f"give the clients and brokers at {file.global_addresses} a user"
            done.notes.append(f"{file.name}: {GLOBAL_ADDRESSES} is left out: {remedy}")
        for account in file.accounts:
            by_name.setdefault(account.name, []).append(account)
    for name, (account, *repeats) in by_name.items():
        notes: list[str] = []
        try:
            _check(account, repeats)
            done.users[name] = checked_user(name, _user(account, notes))
            done.passwords[name] = account.password
        except ConfigError as error:
            notes = [f"is left out: {error}"]
        done.notes += [f"{account.place}: the account {name!r} {note}" for note in notes]
    if not all(user.is_super for user in done.users.values()):
        done.notes.append(ONLY_SEND_AND_CONSUME)
    return done


def _check(account: Account, repeats: Sequence[Account]) -> None:
    """Raise `ConfigError` if the account cannot become a user. `repeats` are the later accounts of its name."""
    if min(len(account.name), len(account.password)) < KEY_CHARS_MIN:
        raise ConfigError(f"Apache accepts only an accessKey and a secretKey of {KEY_CHARS_MIN} or more characters; use `trmq user create`")
    if not account.password.strip() or len(account.password.encode(errors="replace")) > PASSWORD_BYTES_MAX:
        raise ConfigError(f"give it a password that is not blank, and has at most {PASSWORD_BYTES_MAX} bytes")
    for other in repeats:
        if attrs.evolve(other, place=account.place) != account:
            raise ConfigError(
                f"{other.place} defines the same account differently, and Apache's broker uses the first definition when it starts, but "
                "the last one after an ACL file is edited; remove one of them"
            )


def _user(account: Account, notes: list[str]) -> WrittenUser:
    """Translate one account. Each of the added `notes` continues a sentence that begins with the account."""
    if account.is_ambiguous:
        notes.append(
            "has an accessKey or a secretKey that Apache may read as a number or a date: it is kept as written, so test it with a client"
        )
    if account.addresses.strip():
        notes.append(f"loses whiteRemoteAddress: from {account.addresses}, it now needs its password and its permissions too")
    if account.admin.lower() in YES:
        if not account.topic_perms and not account.group_perms:
            return WrittenUser(super=True)
        notes.append(
            'is not an admin any more, because Apache 4.9 restricts it to its topicPerms and groupPerms: to allow all, set "super": true'
        )
    elif account.admin.lower() not in NO:
        notes.append('is not an admin, because admin is neither true nor false: to allow all, set "super": true')
    return WrittenUser(policies=list(_entries(account, notes)))


def _entries(account: Account, notes: list[str]) -> Iterator[WrittenEntry]:
    defaults = {
        "Topic": _actions("Topic", account.default_topic_perm, "defaultTopicPerm", notes),
        "Group": _actions("Group", account.default_group_perm, "defaultGroupPerm", notes),
    }
    for (kind, name), perm in _named_perms(account).items():
        resource = f"{kind}:{name}"
        if (check_topic if kind == "Topic" else check_group)(name) is not None:
            notes.append(f"loses its entry for {resource!r}, which matches no name: Apache has no patterns here")
            continue
        actions = _actions(kind, perm, resource, notes)
        if actions and kind == "Topic" and is_internal(name):
            notes.append(f"loses its permission for {resource}: only a Super user may use that topic")
        elif not actions:
            yield WrittenEntry(resource, ["All"], "Deny")
        else:
            yield WrittenEntry(resource, actions)
            # An entry decides only its own actions. Without this one, the default would allow the others.
            if others := [action for action in defaults[kind] if action not in actions]:
                yield WrittenEntry(resource, others, "Deny", default=True)
    for kind, actions in defaults.items():
        if actions:
            yield WrittenEntry(f"{kind}:*", actions, default=True)


def _named_perms(account: Account) -> dict[tuple[str, str], str]:
    """The right that counts for each kind and name. Apache reads the topics last, and a retry topic among them stands for its group."""
    perms = {("Group", name): perm for name, perm in account.group_perms}
    for name, perm in account.topic_perms:
        perms["Group" if name.startswith(RETRY_PREFIX) else "Topic", name.removeprefix(RETRY_PREFIX)] = perm
    return perms


def _actions(kind: str, perm: str, subject: str, notes: list[str]) -> list[str]:
    """The actions that a right allows on a topic or a group."""
    if perm not in ACTIONS:
        notes.append(f"gets nothing from {perm[:40]!r} for {subject}, which Apache reads as DENY: the permissions are PUB, SUB and PUB|SUB")
    return [action for action in ACTIONS.get(perm, []) if kind == "Topic" or action == "Sub"]
