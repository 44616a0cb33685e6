"""`Gate`: the access control of a port. It passes a request on only if its user may send it to this port.

Source: `AuthenticationPipeline`, `AuthorizationPipeline`. Upholds P-ACC-1, P-ACC-2.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from trmq.broker.services.access.guard import ConnectionUsers
from trmq.broker.services.access.reply_address import mark_request, may_be_request
from trmq.broker.services.access.users import Account
from trmq.broker.state.process import BrokerProcess
from trmq.config import BrokerConfig
from trmq.config.fields import parse_codes
from trmq.remoting import Answer, Connection, HandlerSteps, Service
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import decode_in_steps
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.signature import ADMIN_PORT, BROKER_NAME, CONSOLE_LOGIN, FOR_BROKER, NONCE

from .clearances import CLEARED_CODES, Clearances
from .requests import REQUESTS, Request, check_body_size, is_change
from .rules import Rule, rule_of
from .runs import RUN_CODES, Runs
from .send_runs import SEND_CODES

EVERYWHERE = ("0.0.0.0", "::")


def is_admin(request: Request) -> bool:
    """Whether this is an operator's request that changes something, or a request about users.

    Slaves and controllers keep the usual port.
    """
    return is_change(request) or request.code.name.startswith("AUTH_")


def admin_codes(config: BrokerConfig) -> frozenset[int]:
    """The requests that only the admin listener serves."""
    if not config.admin_listen_port:
        return frozenset()
    return parse_codes(config.admin_requests) or frozenset(code for code, request in REQUESTS.items() if is_admin(request))


class Gate:
    """A `remoting.Service` that checks each request's user and rights, and then passes it to `port`.

    It refuses the request codes in `elsewhere`, which only the admin listener serves. `role_fields` gives further fields for the answer to
    TRMQ_NONCE.
    """

    def __init__(
        self,
        broker: BrokerProcess,
        port: Service,
        runs: Runs | None,
        elsewhere: frozenset[int],
        role_fields: Callable[[], dict[str, str]] = dict,
    ) -> None:
        self._role_fields = role_fields
        self._broker = broker
        self._guard = broker.guard
        self._port = port
        self._elsewhere = elsewhere
        self.finish = port.finish
        self.disk_failed = port.disk_failed
        self._unsigned = self._guard.unsigned_codes | {code for code, request in REQUESTS.items() if request.resource == "anyone"}
        self._subscribing = {code for code, request in REQUESTS.items() if request.action == "Sub"}
        cluster = broker.config.broker_cluster_name
        checked = [request for request in REQUESTS.values() if self._guard.authorizes or request.resource == "super"]
        self._rules = {int(request.code): rule_of(request, cluster) for request in checked}
        self._clearances = Clearances(broker, runs, self._unsigned) if runs is not None and self._guard.authenticates else None

    def opened(self, conn: Connection) -> None:
        self._guard.sessions[conn] = ConnectionUsers()
        # With a white list, a client without a user may be a real one.
        conn.needs_user = self._guard.authenticates and not self._guard.unsigned_codes
        self._port.opened(conn)
        # Runs do not pass `handle`. So they are switched off if this port must refuse one of their codes, and with authentication
        # each request of a run needs a clearance.
        if not RUN_CODES.isdisjoint(self._elsewhere):
            conn.decoder.cut_run = None
        elif self._clearances is not None:
            conn.take_run = self._clearances.take_run

    def closed(self, conn: Connection) -> None:
        del self._guard.sessions[conn]
        if self._clearances is not None:
            self._clearances.forget(conn)
        self._port.closed(conn)

    def _tell_nonce(self, conn: Connection, command: Command) -> bytes:
        """Answer TRMQ_NONCE with this connection's nonce, and the broker's name and role."""
        config = self._broker.config
        fields = {NONCE: self._guard.nonce(conn), BROKER_NAME: config.broker_name, **self._role_fields()}
        if config.console_login_required:
            fields[CONSOLE_LOGIN] = "true"
        return encode_response(command, 0, fields)

    def handle(self, conn: Connection, command: Command) -> Answer:
        """Authenticate a request, check its user's rights, and serve it. The `Guard` raises the refusals."""
        guard = self._guard
        code = command.code
        if guard.authenticates and code not in self._unsigned:
            if code == RequestCode.TRMQ_NONCE:
                return self._tell_nonce(conn, command)
            account = guard.authenticate(conn, command)
            self._note_subscriber(conn, code, account)
            if guard.marks_requests and code in SEND_CODES and may_be_request(command):
                mark_request(guard, self._broker.clients, command)
            rule = self._rule_for(account, code)
            if rule is not None:
                if rule.body is not None:
                    return self._check_body(conn, command)
                for need in rule.needs(command.ext):
                    guard.require(conn, command, account, need)
            if code in CLEARED_CODES and self._clearances is not None:
                self._clearances.add(conn, command, account)
        return self._serve(conn, command)

    def _rule_for(self, account: Account, code: int) -> Rule | None:
        """The rule that says which rights this user needs for a request. None if it needs none."""
        if account.user.is_super or code in self._guard.open_codes:
            return None
        return self._rules.get(code)

    def _note_subscriber(self, conn: Connection, code: int, account: Account) -> None:
        """If the request is one that needs the right Sub, note its user as a subscriber on this connection."""
        if code in self._subscribing:
            self._guard.sessions[conn].subscribers.add(account.user.name)

    def _check_body(self, conn: Connection, command: Command) -> HandlerSteps:
        """Check the rights for a request that names its resources in the body, and then serve it. The body is decoded in steps."""
        check_body_size(command, self._broker.config.request_body_bytes_max)
        rule = self._rules[command.code]
        assert rule.body is not None
        needs = rule.needs((yield from decode_in_steps(command.body, rule.body)))
        pace = Pace()
        group = ""  # a body names each group before its topics
        for need in needs:
            if need.resource.startswith("Group:"):
                group = need.resource.removeprefix("Group:")
            self._guard.require(conn, command, self._guard.caller(command), need, group=group)
            if pace.due():
                yield
        answer = self._serve(conn, command)
        while isinstance(answer, Generator):
            answer = yield from answer
        return answer

    def _serve(self, conn: Connection, command: Command) -> Answer:
        """Pass a request to the port, or refuse it if only the admin listener serves it.

        The refusal names the admin port, if that listens on the address which the client has used.
        """
        if command.code not in self._elsewhere:
            return self._port.handle(conn, command)
        config = self._broker.config
        remark = f"request {command.code} is an admin command: send it to the admin listener of this broker (adminListenPort)"
        same_address = (config.admin_bind_address or config.bind_address) in (*EVERYWHERE, conn.local[0])
        fields = {ADMIN_PORT: str(config.admin_listen_port), FOR_BROKER: self._broker.public_address} if same_address else None
        return encode_response(command, ResponseCode.NO_PERMISSION, fields, remark=remark)
