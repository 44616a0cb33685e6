"""`Guard`: finds the user who signed a request, and refuses what that user may not do.

Each request is checked, so a change of a user applies to the next one. A connection on which that user consumes is closed when the user
loses a right, or the password used there. Otherwise its held pulls would still deliver, and it would keep its share of the queues.

All failures of authentication get one answer, so it does not tell which users exist. Only the log has the reason.

Source: ref:features#5.1, #5.2, #A3. Upholds P-ACC-1, P-ACC-2, P-ACC-5.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Set

import attrs
import trio

from trmq.broker.services.clients.refusals import GroupRefusals
from trmq.config import BrokerConfig
from trmq.config.fields import parse_codes
from trmq.errors import RemoteProtocolError
from trmq.host import Host
from trmq.remoting import Connection
from trmq.remoting.authenticator import UNKNOWN_USER, Authenticator, Proofs, checked_user
from trmq.runtime.signals import Signal
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.signature import ACCESS_KEY, NOT_AUTHENTICATED

from .client_ids import ClientIds
from .policy import SUPER, Need, on_topic
from .users import Account, UserTable

logger = logging.getLogger("trmq.access")

QUIET_S = 10.0
"""After a log line, further refusals of its kind are only counted for this time."""
_OF_MEMBERS = "HEART_BEAT GET_CONSUMER_LIST_BY_GROUP LOCK_BATCH_MQ PULL_MESSAGE LITE_PULL_MESSAGE POP_MESSAGE UPDATE_CONSUMER_OFFSET"
OF_MEMBERS = frozenset(RequestCode[name] for name in _OF_MEMBERS.split())
"""A consumer that is refused one of these cannot go on."""
NOT_AUTHORIZING = "policies have no effect, and every user may do everything: set authorizationEnabled=true on the broker"


@attrs.define
class ConnectionUsers:
    subscribers: set[str] = attrs.Factory(set)
    """The users that have sent heartbeats or consumed on the connection."""


class Guard:
    """Authenticates and authorizes the requests of one broker, and counts the refusals."""

    def __init__(self, host: Host, config: BrokerConfig, users: UserTable) -> None:
        self._users = users
        self._authenticator = Authenticator(host, needs_stamp=config.signature_nonce_required)
        self.authenticates = config.authentication_enabled
        self.authorizes = config.authorization_enabled
        self.unsigned_codes = parse_codes(config.authentication_whitelist)
        """The request codes that need no authentication."""
        self.open_codes = parse_codes(config.authorization_whitelist)
        """The request codes that need no authorization."""
        self._brokers_names = {one.access_key for one in config.inner_users}
        self.sessions: dict[Connection, ConnectionUsers] = {}
        self.client_ids = ClientIds()
        self.marks_requests = config.bind_replies_to_user
        self.marks_are_understood = True
        """False while another master could not deliver the reply to a marked request. `reply_marks.py` keeps it current."""
        self.request_seen = Signal()
        self._refused = Counter[str]()
        self._untold = Counter[str]()
        """The refusals of each kind since its last log line."""
        self._quiet_until: dict[str, float] = {}
        self.of_groups = GroupRefusals()
        users.on_loss = self._disconnect

    def warn_of_idle_policies(self) -> None:
        """Warn if users have policies while authorization is off. Call it when the users are loaded."""
        if not self.authorizes and any(user.entries for user in self._users.table.values()):
            logger.warning("the stored %s", NOT_AUTHORIZING)

    # --- authentication

    def nonce(self, conn: Connection) -> str:
        return self._authenticator.nonce(conn)

    def authenticate(self, conn: Connection, command: Command) -> Account:
        """The user who signed the request. Raises `RemoteProtocolError`, and `WouldBlock` to delay a guess."""
        found = self._authenticator.slow_down_guesses(conn, command, self.identify)
        if isinstance(found, str):
            self._count("Authentication", conn, command, found)
            if command.code in OF_MEMBERS:
                reason = f"a client at {conn.peer[0]} has no user, or a wrong password"
                self.of_groups.note(command.ext.get("consumerGroup", ""), reason, trio.current_time())
            raise RemoteProtocolError(NOT_AUTHENTICATED, ResponseCode.NO_PERMISSION)
        return found

    def identify(self, conn: Connection, command: Command) -> Account | str:
        """The user who signed the request, or the reason for the log why there is none. A second call gives the same result."""
        name = command.ext.get(ACCESS_KEY, "")
        account = self._users.account(name)
        problem = self._authenticator.problem(conn, command, () if account is None else account.secrets)
        if problem == UNKNOWN_USER and name in self._users.table:
            return f"the password of {name} was encrypted with other innerClientAuthenticationCredentials"
        if problem is not None:
            return problem
        assert account is not None
        return account if account.user.enabled else f"{name} is disabled"

    def caller(self, command: Command) -> Account | None:
        """The user who signed a request that has passed the gate."""
        name = checked_user(command)
        return None if name is None else self._users.account(name)

    def is_from_broker(self, conn: Connection, command: Command) -> bool:
        """Whether the brokers' own user has signed the request, or there are no users. Raises `WouldBlock` to delay a guess.

        The gate checks no signature of a request in authenticationWhitelist, so it is checked here.
        """
        if not self.authenticates:
            return True
        found = self.caller(command) or self._authenticator.slow_down_guesses(conn, command, self.identify)
        return not isinstance(found, str) and found.user.name in self._brokers_names

    # --- authorization

    def require(
        self,
        conn: Connection,
        command: Command,
        account: Account | None,
        need: Need,
        *,
        hidden: bool = False,
        ip: str = "",
        group: str = "",
    ) -> None:
        """Raise `RemoteProtocolError` unless the user has the right `need`.

        A `hidden` resource is one that the request did not name, so the answer does not name it either. `ip` is that of the caller, if a
        slave has passed the request on. `group` is the consumer group that the request's body has named.
        """
        if not allows(account, need, conn, ip):
            resource = "the topic of that message" if hidden else need.resource[:300]
            what = "be a Super user" if need is SUPER else f"have {' or '.join(need.actions)} on {resource}"
            remark = f"User:{account.user.name if account else ''} has no permission from {ip or conn.peer[0]}: the user must {what}"
            self._count("Authorization", conn, command, remark)
            if command.code in OF_MEMBERS:
                # Everybody who sees the group sees this, so it names no user.
                reason = f"the user of a client at {ip or conn.peer[0]} must {what}"
                self.of_groups.note(group or command.ext.get("consumerGroup", ""), reason, trio.current_time())
            raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)

    def limits(self, command: Command) -> bool:
        """Whether policies apply to this request."""
        return command.code not in self.open_codes and not self.may_do_everything(command)

    def may_do_everything(self, command: Command) -> bool:
        """Whether no policy binds the caller. A whitelist opens one request, and does not make its caller such a user."""
        return not self.authorizes or ((one := self.caller(command)) is not None and one.user.is_super)

    def check_topic(self, conn: Connection, command: Command, topic: str, *actions: str, hidden: bool = True) -> None:
        """Raise `RemoteProtocolError` unless the caller may do one of `actions` on `topic`.

        This is for a handler that finds the real topic itself, for example in a record.
        """
        if self.limits(command):
            self.require(conn, command, self.caller(command), on_topic(actions, topic), hidden=hidden)

    def check_change(
        self, conn: Connection, command: Command, on: Callable[[tuple[str, ...], str], Need], name: str, old: object, new: object
    ) -> None:
        """Raise `RemoteProtocolError` unless the caller may change the topic or group `name` from `old` to `new`.

        A new one needs Create, and a change needs Update. A request that changes nothing passes. `on` is `on_topic` or `on_group`.
        """
        if old != new and self.limits(command):
            self.require(conn, command, self.caller(command), on(("Create" if old is None else "Update",), name))

    def may_be_told(self, conn: Connection, topic: str, *actions: str) -> bool:
        """Whether the broker may show this client a message of `topic` in a request of its own, such as a transaction check.

        One of the connection's `subscribers` must have one of `actions` on the topic.
        """
        if not self.authorizes:
            return True
        names = self.sessions[conn].subscribers if conn in self.sessions else ()
        return any(allows(self._users.account(name), on_topic(actions, topic), conn) for name in names)

    def claim_client_id(self, client_id: str, holder: Connection | None, heartbeat: Command) -> bool:
        """Reserve the id for the heartbeat's user. False if it is another user's. `holder` is the connection that gets its replies."""
        if (caller := self.caller(heartbeat)) is None:
            return True
        user = caller.user.name
        now = trio.current_time()
        if holder is not None and holder in self.sessions:
            granted = user in self.sessions[holder].subscribers
        else:
            granted = self.client_ids.owner(client_id, now) in (None, user)
        if granted:
            self.client_ids.reserve(client_id, user, now)
        return granted

    def _disconnect(self, name: str, passwords: Set[bytes]) -> None:
        """Close the connections on which this user is a subscriber and has signed with one of these passwords."""
        for conn, session in self.sessions.items():
            if name in session.subscribers and any((name, password) in conn.state_of(Proofs).signers for password in passwords):
                conn.close_soon(f"the permissions of {name} have changed", logging.DEBUG)

    # --- refusals

    def _count(self, kind: str, conn: Connection, command: Command, reason: str) -> None:
        """Count a refusal, and log it unless one of its kind was logged within `QUIET_S`."""
        self._refused[kind] += 1
        self._untold[kind] += 1
        if (now := trio.current_time()) >= self._quiet_until.get(kind, -math.inf):
            self._quiet_until[kind] = now + QUIET_S
            counts = f"{self._untold.pop(kind)} since the last such line, {self._refused[kind]} in all"
            logger.warning("%s failed for request %d from %s:%d: %r (%s)", kind.lower(), command.code, *conn.peer, reason, counts)

    def report(self) -> dict[str, str]:
        """The keys that trmq adds to GET_BROKER_RUNTIME_INFO."""
        return {f"accessFailed{kind}": str(self._refused[kind]) for kind in ("Authentication", "Authorization") if self.authenticates}


def allows(account: Account | None, need: Need, conn: Connection, ip: str = "") -> bool:
    """Whether this user is enabled and has the right. The address that counts is `ip`, or else that of the connection."""
    return account is not None and account.user.enabled and (account.user.is_super or account.policy.allows(need, ip or conn.peer[0]))
