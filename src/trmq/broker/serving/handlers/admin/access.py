"""The handlers that create, change, delete and list users and their policies (request codes 3001 to 3010). No answer has a password.

A change is answered when it is on the disk, the connected slaves have it, and under elections it is committed. In a manual group, the
answer has a warning if a slave lacks it.

`mqadmin -c CLUSTER` sends a change to every broker, because Apache's slaves have users of their own. A trmq slave passes it on to its
master. So the master gets it several times, and a change that changes nothing succeeds.

Source: ref:features#5.2; `AdminBrokerProcessor`, `AuthorizationMetadataManagerImpl`. Upholds P-ACC-3, P-ACC-4.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from trmq.broker.services.access.guard import NOT_AUTHORIZING
from trmq.broker.services.access.policy import (
    SUPER,
    Entry,
    checked_entry,
    checked_resource,
    invalid,
    is_default_type,
    one_of,
    without_effect,
)
from trmq.broker.services.access.users import PATH, TOO_LARGE, USER_BYTES_MAX, User, Users
from trmq.broker.services.access.visibility import tell_visible_names
from trmq.broker.services.cluster.missed_rights import note_missed_change
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.runtime.pacing import Pace
from trmq.wire import fastjson
from trmq.wire.bodies import decode_in_steps, encode_body
from trmq.wire.bodies.access import MARK_CONFIGURED, REPLICATED, SUBJECT_PREFIX, AclInfo, PolicyInfo, UserInfo
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.access import DeleteAcl, ListAcls, ListUsers, OneAcl, OneUser
from trmq.wire.limits import RATES
from trmq.wire.signature import AWAITS_USERS, GRPC_SIGNATURE, GRPC_TIME, GRPC_VALID, is_grpc_signature

from .replicated import ON_BEHALF_OF, check_first_caller, request_to_master

logger = logging.getLogger("trmq.access")

NAME = re.compile(r"[\w.@%|+-]{1,128}")
PASSWORD_BYTES_MAX = 1_024
PASSED_ON = ("username", "subject", "policyType", "resource")
"""The header fields that a slave copies when it passes a change on to its master."""


def create_user(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Create a user. If the user exists with the same password, type and status, the request counts as a repeat and succeeds."""
    broker = round_.broker
    name = command.header(OneUser).username
    if not NAME.fullmatch(name):
        raise RemoteProtocolError("username must have 1 to 128 letters, digits or . @ % | + - _", ResponseCode.INVALID_PARAMETER)
    info = yield from decode_in_steps(command.body, UserInfo)
    old = _changeable(broker, conn, command, name)
    user = _with(User(name, entries=old.entries if old else ()), info)
    password = _password(info.password)
    if password is None:
        raise invalid("password can not be blank")
    account = broker.users.account(name)
    if old is not None and (account is None or account.secret != password or old.rights != user.rights):
        raise invalid("The user is existed")
    # The user is new or stays the same, so a slave that misses this request restores no revoked right.
    return _save(round_, conn, command, user, account.secrets if account else (password,), may_revoke=False)


def copy_user(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Add a user of another broker group, with its policies, its sealed passwords and its send limit. `trmq cluster add` uses this.

    The body is one user's part of another group's answer to TRMQ_GET_USERS. A user that this group has stays as it is.
    `server.requests` reserves this request for Super users, so a copied Super user needs no further check.
    """
    broker = round_.broker
    name = command.header(OneUser).username
    _check_size(command)
    given = yield from decode_in_steps(command.body, Users)
    user = given.users.get(name)
    rate = (given.send_rates or {}).get(name, 0)
    if user is None or user.name != name or (rate and rate not in RATES):
        raise invalid(
            "the user is not copied, because the body lacks the user that the header names, or has an invalid send rate limit for that "
            "user: copy users with `trmq cluster add`"
        )
    if _changeable(broker, conn, command, name) is None:  # the request is allowed, and the user does not exist yet
        if not (passwords := broker.users.passwords_of(user)):
            remedy = "give both broker groups the same value, or create the users with `trmq user apply`"
            raise invalid(
                f"the copied user's password was encrypted with other innerClientAuthenticationCredentials than this broker has: {remedy}"
            )
        broker.users.save(user, *passwords)
        if rate:
            broker.users.limit_sends(name, rate)
    return _when_safe(round_, command, name)


def update_user(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Change a user's type, status, passwords or send limit. A field that the body leaves out keeps its value."""
    broker = round_.broker
    name = command.header(OneUser).username
    info = yield from decode_in_steps(command.body, UserInfo)
    if (old := _changeable(broker, conn, command, name)) is None:
        raise invalid("The user is not exist")
    if info.trmq_send_rate and info.trmq_send_rate not in RATES:
        raise invalid(f"trmqSendRate is {info.trmq_send_rate}: give 1 to {RATES[-1]} messages a second, or 0 for no limit")
    answer = _save(round_, conn, command, _with(old, info), _passwords_after(broker, name, info))
    if info.trmq_send_rate is not None:
        broker.users.limit_sends(name, info.trmq_send_rate)
    return answer


def delete_user(round_: Round, conn: Connection, command: Command) -> Answer:
    """Delete a user with its policies. Deleting a user that does not exist succeeds."""
    broker = round_.broker
    name = command.header(OneUser).username
    _changeable(broker, conn, command, name)
    if NAME.fullmatch(name):
        broker.users.put(name, None)
    return _when_safe(round_, command, name)


def update_acl(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Add entries to a user's policies. Create and update are the same: each entry replaces the one for its resource and policy type."""
    broker = round_.broker
    subject = command.header(OneAcl).subject
    _check_size(command)
    info = yield from decode_in_steps(command.body, AclInfo)
    if info.subject and _name_of(info.subject) != _name_of(subject):
        raise invalid("the header and the body name different subjects: give the same user in both")
    given: dict[tuple[bool, str], Entry] = {}
    pace = Pace()
    for kind, one in ((policy.policy_type, one) for policy in info.policies for one in policy.entries):
        entry = checked_entry(one, kind)
        if given.setdefault(entry.key, entry) != entry:
            raise invalid(f"the ACL has two entries for {entry.resource} that differ: give only one")
        if pace.due():
            yield
    if not given:
        raise invalid("policies has no entry: give at least one")
    if (old := _changeable(broker, conn, command, _name_of(subject))) is None:
        raise invalid(f"The subject of {subject[:200]} is not exist.")
    entries = {entry.key: entry for entry in old.entries} | given
    user = replace(old, entries=tuple(entries.values()))
    return _save(round_, conn, command, user, warning=_without_effect(broker, user, given.values()))


def _without_effect(broker: BrokerProcess, user: User, entries: Iterable[Entry]) -> str | None:
    """Return a warning if the new entries, or one of them, can have no effect.

    Such entries are stored anyway, because Apache's policies have them, and an operator writes policies before switching them on.
    """
    if not broker.guard.authorizes:
        return NOT_AUTHORIZING
    if user.is_super:
        return f"the policies of {user.name} have no effect, because a Super user may do everything: make it a Normal user"
    for entry in entries:
        if (reason := without_effect(entry, broker.config.broker_cluster_name)) is not None:
            return f"the entry for {entry.resource} has no effect: {reason}"
    return None


def delete_acl(round_: Round, conn: Connection, command: Command) -> Answer:
    """Remove a user's entry for one resource, or all its entries if the request names no resource."""
    header = command.header(DeleteAcl)
    key = (is_default_type(header.policy_type), checked_resource(header.resource)) if header.resource else None
    if (old := _changeable(round_.broker, conn, command, _name_of(header.subject))) is None:
        raise invalid("The subject is not exist.")
    return _save(round_, conn, command, replace(old, entries=tuple(entry for entry in old.entries if key not in (None, entry.key))))


def pass_on(round_: Round, conn: Connection, command: Command) -> Answer:
    """A slave's handler for all changes: send the request to the master in the caller's name, and return the master's answer.

    The master must be a trmq broker, which the slave knows by its token. Apache's master would make the change with this broker's rights.
    """
    master = round_.replication.followed
    if master is None or master.token is None:
        raise invalid(
            f"the broker at {round_.broker.public_address} is a slave, and follows no trmq master now: ask the master of its group"
        )
    _check_size(command)
    fields = {name: command.ext[name][:1_000] for name in PASSED_ON if name in command.ext}
    request = request_to_master(round_, master.name, conn, command, fields, command.body)

    async def ask() -> bytes:
        answer = await request()
        return encode_response(command, answer.code, answer.ext if answer.code == ResponseCode.SUCCESS else None, remark=answer.remark)

    return Job(ask)


def _check_size(command: Command) -> None:
    if len(command.body) > 2 * USER_BYTES_MAX:
        raise invalid(TOO_LARGE)


def _name_of(subject: str) -> str:
    """Return the NAME of the subject `User:NAME`."""
    if subject[: len(SUBJECT_PREFIX)].lower() != SUBJECT_PREFIX.lower():
        raise invalid(f"subject is {subject[:40]!r}: write it as User:NAME")
    return subject[len(SUBJECT_PREFIX) :]


def _passwords_after(broker: BrokerProcess, name: str, change: UserInfo) -> tuple[bytes, ...]:
    """Return the passwords that the user has after this change, the newest first.

    `password` replaces all passwords. `trmq_added_password` adds a new one, and the present one stays valid as the old password.
    `trmq_old_password=False` removes the old password, but only in a change that has neither of these two.
    """
    if (password := _password(change.password)) is not None:
        return (password,)
    present = _present_passwords(broker, name)
    added = _password(change.trmq_added_password)
    if added is None:
        return present[:1] if change.trmq_old_password is False else present
    if present == (added,):
        raise invalid(f"{name} has this password already: give a new one")
    if len(present) == 1:
        return added, *present
    if added != present[0]:  # otherwise the request is a repeat
        raise invalid(
            f"{name} has two passwords already, so a third is refused: if an earlier change failed, repeat it with the same new password; "
            f"otherwise first remove the old password with `trmq user update {name} --drop-old`, but only when no application uses it"
        )
    return present


def _present_passwords(broker: BrokerProcess, name: str) -> tuple[bytes, ...]:
    if (account := broker.users.account(name)) is None:
        raise invalid(
            f"the password of {name} was encrypted with other innerClientAuthenticationCredentials than this broker has now: give that "
            "user a new password"
        )
    return account.secrets


def _password(text: str | None) -> bytes | None:
    """Encode a password of a request. Returns None if it is missing or blank."""
    if len(password := (text or "").encode()) > PASSWORD_BYTES_MAX:
        raise invalid(f"password may have at most {PASSWORD_BYTES_MAX} bytes")
    return password if password.strip() else None


def _with(user: User, info: UserInfo) -> User:
    """Return the user with the type and the status that `info` gives, if it gives them."""
    if info.user_type:
        user = replace(user, is_super=one_of(("Normal", "Super"), info.user_type, "userType") == "Super")
    if info.user_status:
        user = replace(user, enabled=one_of(("enable", "disable"), info.user_status, "userStatus") == "enable")
    return user


def _changeable(broker: BrokerProcess, conn: Connection, command: Command, name: str) -> User | None:
    """Check that this request may change the user `name`, and return that user, or None if it does not exist.

    Raises `RemoteProtocolError` if the request may not change it.
    """
    if not broker.users.can_seal:
        raise RemoteProtocolError("this broker keeps no users: set innerClientAuthenticationCredentials", ResponseCode.SYSTEM_ERROR)
    check_first_caller(broker, conn, command)
    if (user := broker.users.get(name)) is not None and user.is_super:
        _require_super(broker, conn, command)
    if name in broker.users.configured:
        raise invalid(f"the user {name} is set in the broker's configuration: change it there, and restart the broker")
    return user


def _require_super(broker: BrokerProcess, conn: Connection, command: Command) -> None:
    """Under authentication, refuse the request unless a Super user has signed it. If a slave passes it on, its caller must be one too."""
    if broker.guard.authenticates:
        broker.guard.require(conn, command, broker.guard.caller(command), SUPER)
        if ON_BEHALF_OF in command.ext:
            broker.guard.require(conn, command, broker.users.account(command.ext[ON_BEHALF_OF]), SUPER)


def _save(
    round_: Round,
    conn: Connection,
    command: Command,
    user: User,
    passwords: tuple[bytes, ...] = (),
    warning: str | None = None,
    *,
    may_revoke: bool = True,
) -> Job:
    """Store the user, and return the job that answers. Without `passwords`, the user keeps its present ones."""
    broker = round_.broker
    if user.is_super:
        _require_super(broker, conn, command)
    existed = user.name in broker.users.table
    broker.users.save(user, *(passwords or _present_passwords(broker, user.name)))
    return _when_safe(round_, command, user.name, warning, may_revoke=may_revoke and existed)


def _when_safe(round_: Round, command: Command, name: str, warning: str | None = None, *, may_revoke: bool = True) -> Job:
    """Return the job that answers SUCCESS when the change of user `name` is on the disk and at the connected slaves.

    `may_revoke` is False if the change cannot take a right away, as with a new user.
    """
    broker = round_.broker
    changed_ms = broker.now_ms()

    async def answer() -> bytes:
        copies = await round_.changes.confirmed(PATH, broker.config.slave_timeout / 1000)
        slaves = 0 if broker.config.elects else round_.opened.group_file.known.slaves
        # A slave of this manual group may lack the change. Promoted, it would restore the revoked right. The note at the name servers makes
        # it refuse a promotion until it has caught up.
        if may_revoke and slaves and (copies.lacks_slave or len(round_.replication.joined) < slaves):
            await note_missed_change(round_.remoting, broker.config, changed_ms)
        if (remark := "; ".join(filter(None, (warning, copies.warning))) or None) is not None:
            logger.warning("user %r: %s", name[:128], remark)
        return encode_response(command, ResponseCode.SUCCESS, {REPLICATED: "true"}, remark=remark)

    return Job(answer)


# --- reading


def get_user(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with a user's settings, or with an empty body if the user does not exist.

    A proxy also uses this request to have a gRPC client's signature checked. The answer has `GRPC_VALID` if the signature is right.
    """
    broker = round_.broker
    name = command.header(OneUser).username
    fields = command.ext
    user = broker.users.get(name)
    account = None if broker.config.signature_nonce_required else broker.users.account(name)
    time = fields.get(GRPC_TIME, "")
    given = fields.get(GRPC_SIGNATURE, "")
    signed = account is not None and any(is_grpc_signature(secret, time, given) for secret in account.secrets)
    body = b"" if user is None else encode_body(_user_info(broker, user))
    facts = {GRPC_VALID: signed, AWAITS_USERS: broker.topics.is_withheld}
    return encode_response(command, ResponseCode.SUCCESS, {key: "true" for key in facts if facts[key]} or None, body=body)


def visible_names(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the names that the caller may see."""
    broker = round_.broker
    return tell_visible_names(broker.config, broker.guard.caller(command), conn.peer[0], command)


def list_users(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the settings of the users whose names contain `filter`.

    With `MARK_CONFIGURED`, the answer also says which of them the broker's configuration sets.
    """
    broker = round_.broker
    part = command.header(ListUsers).filter or ""
    marked = broker.users.configured if MARK_CONFIGURED in command.ext else ()

    def shown(user: User) -> UserInfo | None:
        return replace(_user_info(broker, user), trmq_configured=user.name in marked or None) if part in user.name else None

    return encode_response(command, ResponseCode.SUCCESS, body=(yield from _listed(broker, shown)))


def get_acl(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with a user's policies. The body is empty if the user has no entries. An unknown user is an error."""
    if (user := round_.broker.users.get(_name_of(command.header(OneAcl).subject))) is None:
        raise invalid("The subject is not exist.")
    info = _acl_info(user.name, user.entries)
    return encode_response(command, ResponseCode.SUCCESS, body=b"" if info is None else encode_body(info))


def list_acls(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the users' policies. A subject must contain `subject_filter`, and an entry's resource `resource_filter`."""
    header = command.header(ListAcls)

    def shown(user: User) -> AclInfo | None:
        wanted = user.entries if (header.subject_filter or "") in SUBJECT_PREFIX + user.name else ()
        return _acl_info(user.name, [entry for entry in wanted if (header.resource_filter or "") in entry.resource])

    return encode_response(command, ResponseCode.SUCCESS, body=(yield from _listed(round_.broker, shown)))


def _listed(broker: BrokerProcess, shown: Callable[[User], UserInfo | AclInfo | None]) -> fastjson.Steps[bytes]:
    """Encode what `shown` returns for each user as a JSON array, sorted by name. `shown` returns None to leave a user out.

    Like Apache's, the result is empty text if there is nothing to show.
    """
    texts = []
    pace = Pace()
    for name in sorted({*broker.users.table, *broker.users.configured}):
        if (user := broker.users.get(name)) is not None:
            if (info := shown(user)) is not None:
                texts.append(encode_body(info))
            if pace.due():
                yield
    return b"[%b]" % b",".join(texts) if texts else b""


def _user_info(broker: BrokerProcess, user: User) -> UserInfo:
    status = "enable" if user.enabled else "disable"
    kind = "Super" if user.is_super else "Normal"
    configured = broker.users.configured.get(user.name)
    has_two = len(configured.secrets) > 1 if configured else bool(user.sealed_old)
    return UserInfo(None, status, kind, user.name, broker.users.send_rates.get(user.name), trmq_old_password=has_two or None)


def _acl_info(name: str, entries: Iterable[Entry]) -> AclInfo | None:
    """Group a user's entries into the policies Default and Custom. Returns None if there are no entries."""
    policies: dict[bool, PolicyInfo] = {}
    for entry in entries:
        policies.setdefault(entry.is_default, PolicyInfo([], "Default" if entry.is_default else "Custom")).entries.append(entry.info())
    return AclInfo(list(policies.values()), SUBJECT_PREFIX + name) if policies else None
