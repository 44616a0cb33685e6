"""`Access`: finds the user of each gRPC call by its signature, and checks that user's policies. `Service` asks it before each handler.

The proxy stores no users. It asks a broker of its cluster, and caches the result for up to `KEPT_S`. Apache's broker shows the client's
password to a Super user, so the proxy checks the signature itself. trmq's broker never shows a password: it checks the signature instead.

`own_user` describes the user with which the proxy signs its own requests. A proxy *beside an application* admits only that user.

Source: ref:grpc#2. Upholds P-ACC-1, P-ACC-2, P-PXY-17.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from trmq.broker.services.access.policy import Entry, Need, Policy, is_default_type
from trmq.broker.services.access.visibility import refusal_for
from trmq.client.core.calls import SOON
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_first
from trmq.config import BrokerConfig
from trmq.credentials import Credentials
from trmq.errors import ConnectionLost, RemoteRefused, TrmqError
from trmq.remoting import parse_address
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.access import SUBJECT_PREFIX, AclInfo, UserInfo
from trmq.wire.bodies.route import BrokerData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.hand_over import NotTheMaster, refusal_of
from trmq.wire.signature import ADMIN_PORT, AWAITS_USERS, GRPC_SIGNATURE, GRPC_TIME, GRPC_VALID, NONCE, NOT_AUTHENTICATED, is_grpc_signature

from .flow import Flow, Tasks
from .http2 import Call
from .own_user import NOT_ACCEPTED, is_not_accepted
from .schema import Code, Status
from .signature_checks import Claimant, SignatureChecks
from .status import Refused, cause_of, code_of

KEPT_S = 2.0
"""How long the result of a signature check is cached. So a change of a user applies after this time at the latest."""
_HEADER = re.compile(r"\S{1,40} Credential=([^,/]{1,255})[^,]{0,255}, ?SignedHeaders=[^,]{0,255}, ?Signature=(\w{40})")
"""The header `authorization`. Its groups are the user's name and the signature."""


class User(NamedTuple):
    """The authenticated user of a call."""

    name: str
    policy: Policy | None
    """None if the user may do everything."""
    has_send_rate: bool = False


ANYONE = User("", None)
"""The user of each call while authentication is off."""


def _signed(call: Call) -> tuple[str, str]:
    """Return the call's `authorization` header, and the time that it signs. They are the key of the cache of users."""
    return call.text(b"authorization"), call.text(b"x-mq-date-time")[:64]


class Access:
    """Authenticates and authorizes the calls of one proxy.

    `own` gives the address of the broker in this process. It is None if there is no such broker.
    """

    def __init__(self, config: BrokerConfig, instance: Instance, tasks: Tasks, own: Callable[[], str] | None) -> None:
        self._config = config
        self._instance = instance
        self._tasks = tasks
        self._own = own
        self._known: dict[tuple[str, str], User | None] = {}
        """The recent results, by `_signed`. None stands for a refused signature. All are dropped together after `_known_until`."""
        self._known_until = -math.inf
        self._checks = SignatureChecks()
        self._brokers: list[str] = []
        """The addresses of the brokers that can be asked for users, in the order in which they are asked."""
        self._generations: dict[str, int] = {}
        """The generation of each broker group at the time when `_brokers` was listed."""
        self._listing = trio.Lock()
        self._listed_until = -math.inf
        self._moves_seen = 0
        """How many changes of a master the route table had counted when `_follow_switch` last asked the name servers."""
        self.authenticates = config.authentication_enabled or self.application is not None

    @property
    def application(self) -> Credentials | None:
        """The only user of a proxy beside an application. None for any other proxy."""
        return self._instance.remoting.credentials if self._config.proxy_beside_application else None

    async def own_problem(self) -> str:
        """Test whether the brokers accept the proxy's own user. Returns why they do not, or "". Raises `TrmqError` if none answers."""
        remoting = self._instance.remoting
        user = self._instance.remoting.credentials
        brokers = await self._listed()
        # The proxy has no user. The brokers would count and log a refused request, so it only asks whether they check signatures.
        if user is None:
            _, told = await ask_first(brokers, lambda at: remoting.request(at, RequestCode.TRMQ_NONCE), head_start=SOON)
            return NOT_ACCEPTED if told.ext.get(NONCE) else ""
        # This request tests only the signature: each user may send it, and without a group it does nothing.
        code = RequestCode.UNREGISTER_CLIENT
        fields = {"clientID": "proxy"}
        try:
            await self._first_answer(brokers, code, fields)
        except RemoteRefused as error:
            return NOT_ACCEPTED if is_not_accepted(error) else ""
        return ""

    def known_user(self, call: Call) -> User | None:
        """Return the call's user from the cache, without waiting. None unless the call's signature was found valid a moment ago."""
        if not self.authenticates:
            return ANYONE
        if (now := trio.current_time()) > self._known_until:
            self._known = {}
            self._known_until = now + KEPT_S
        user = self._known.get(_signed(call))
        if user is not None and call.channel.needs_user:
            call.channel.keep_place()
        return user

    def user_of(self, call: Call) -> Flow[User]:
        """Return the call's user, and check its signature first if that is not cached. Calls with equal signatures share one check.

        Raises `Refused` for an invalid signature or if too many checks wait, and another `TrmqError` if no broker tells the user.
        """
        if (user := self.known_user(call)) is not None:
            return user
        if (key := _signed(call)) not in self._known and (found := _HEADER.fullmatch(key[0])) is not None:
            fetch = partial(self._fetch, found[1], key[1], found[2])
            claimant = Claimant(call.text(b"x-mq-client-id")[:255], found[1])
            check = partial(self._checks.run, call.channel, claimant, fetch)
            user = self._known[key] = yield from self._tasks.wait(check, ("user", key))
        if user is None:
            only_one = "" if self.application is None else "; this proxy serves only the user of its own accessKey"
            raise Refused(Code.UNAUTHORIZED, NOT_AUTHENTICATED + only_one)
        call.channel.keep_place()
        return user

    def require(self, call: Call, user: User, need: Need) -> None:
        """Raise `Refused` unless the user's policy allows `need` from the IP address of the call."""
        if user.policy is not None and not user.policy.allows(need, ip := call.channel.peer[0]):
            what = f"have {' or '.join(need.actions)} on {need.resource[:300]}" if need.actions else "be a Super user"
            raise Refused(Code.FORBIDDEN, f"User:{user.name} has no permission from {ip}: the user must {what}")

    def status_for(self, call: Call, error: Exception) -> Status:
        """The status of a failed send, with the names that the call's user may see. A user that is no longer cached sees none."""
        user = self.known_user(call)
        policy = Policy(()) if user is None else user.policy
        cause = cause_of(error)
        if policy is not None:
            cause = refusal_for(policy, call.channel.peer[0], self._config.broker_cluster_name, cause)
        return Status(code=code_of(error), message=cause)

    async def _fetch(self, name: str, time: str, signature: str) -> User | None:
        """Check a signature, and load the policy of its user. None if the user is unknown or disabled, or if the signature is wrong."""
        # Beside an application the proxy needs no policy: it signs as this user, so the brokers check the rights.
        if (own := self.application) is not None:
            return User(name, None) if name == own.access_key and await self._is_signed_by(own, time, signature) else None
        answer = await self._ask_for_user(name, time, signature)
        info = decode_body(answer.body, UserInfo) if answer.body else UserInfo()
        # Apache's broker answers with the password. trmq's broker answers with the result of its own check.
        valid = is_grpc_signature(info.password.encode(), time, signature) if info.password else GRPC_VALID in answer.ext
        if not valid or (info.user_status or "enable").lower() != "enable":
            return None
        if not self._config.authorization_enabled or (info.user_type or "").lower() == "super":
            return User(name, None, bool(info.trmq_send_rate))
        body = (await self._ask(RequestCode.AUTH_GET_ACL, {"subject": SUBJECT_PREFIX + name})).body
        entries = [
            Entry(one.resource or "", tuple(one.actions), one.decision == "Allow", tuple(one.source_ips), is_default_type(kind.policy_type))
            for kind in (decode_body(body, AclInfo).policies if body else ())
            for one in kind.entries
        ]
        return User(name, Policy(entries), bool(info.trmq_send_rate))

    async def _is_signed_by(self, own: Credentials, time: str, signature: str) -> bool:
        """Whether the signature was made with a valid password of the proxy's own user."""
        if is_grpc_signature(own.secret_key.encode(), time, signature):
            return True
        # During a change of the password, a user has two. The application may have the other one, which only a broker can check.
        try:
            return GRPC_VALID in (await self._ask_for_user(own.access_key, time, signature)).ext
        except RemoteRefused as error:
            if is_not_accepted(error):
                raise
            # An older broker refuses this request of a Normal user. Such a broker has no second password either.
            return False

    async def _ask_for_user(self, name: str, time: str, signature: str) -> Command:
        return await self._ask(RequestCode.AUTH_GET_USER, {"username": name, GRPC_TIME: time, GRPC_SIGNATURE: signature})

    async def _ask(self, code: int, fields: dict[str, str]) -> Command:
        """Send a request about users to any broker of the cluster, and return the answer.

        The broker in this process is asked first, if there is one. Then comes the broker that has answered last.
        """
        if self._own is not None:
            with suppress(ConnectionLost):
                return await self._ask_one(code, fields, self._own())
        # If standbys are known, a switch to another site can happen at any time. Standbys may also have been added since the last list.
        # Then a master that has moved is the only sign of a switch.
        if self._instance.name_servers.knows_sites or self._moves_seen != self._instance.table.moves:
            await self._follow_switch()
        brokers = self._brokers or await self._listed()
        try:
            address, answer = await self._first_answer(brokers, code, fields)
        except NO_ANSWER:
            # The list may be outdated. The next request gets a new one from the name servers.
            self._brokers = []
            raise
        self._brokers = sorted(self._brokers, key=lambda one: one != address)
        return answer

    async def _first_answer(self, brokers: list[str], code: int, fields: dict[str, str]) -> tuple[str, Command]:
        """Ask the brokers in their order, and return the first answer with the address of its broker.

        A new broker group that does not have the cluster's users yet is skipped. Such a group says so in its answer, or it refuses the user
        of a proxy beside an application. That refusal is raised only if no other broker answers.
        """
        refusals: list[RemoteRefused] = []

        async def ask(address: str) -> Command:
            try:
                if AWAITS_USERS not in (answer := await self._ask_one(code, fields, address)).ext:
                    return answer
            except RemoteRefused as error:
                if self.application is None or not is_not_accepted(error):
                    raise
                refusals.append(error)
            raise ConnectionLost(
                f"broker {address} does not have the users yet, so it cannot authenticate clients: "
                "run `trmq cluster add` to copy the cluster's users to its broker group",
                definite=True,
            )

        try:
            return await ask_first(brokers, ask, head_start=SOON / 2)
        except NO_ANSWER:
            if refusals:
                raise refusals[0] from None
            raise

    async def _follow_switch(self) -> None:
        """Refresh the list of brokers, because a switch may have moved a broker group to another site.

        The brokers of the former site still answer, but their users may be outdated. The name servers are asked once in `KEPT_S`, or at
        once if a listed broker is known to be fenced. If no name server answers, the list stays, unless it has fenced brokers.
        """
        names = self._instance.name_servers
        async with self._listing:
            if trio.current_time() < self._listed_until and not self._has_fenced():
                return
            self._listed_until = trio.current_time() + KEPT_S
            self._moves_seen = self._instance.table.moves
            with trio.move_on_after(SOON), suppress(TrmqError):
                self._take((await names.roster(with_entries=False)).groups.values())
            self._drop_fenced()

    def _has_fenced(self) -> bool:
        """Whether `_brokers` has fenced brokers: a name server has shown a later generation of one of their groups."""
        return any(self._instance.name_servers.generations.highest(name) > listed for name, listed in self._generations.items())

    def _drop_fenced(self) -> None:
        """Forget the whole list of brokers if any of them is fenced."""
        if self._has_fenced():
            self._brokers = []
            self._generations = {}

    def _take(self, groups: Collection[BrokerData]) -> None:
        """Set `_brokers` to the brokers of the proxy's cluster: the one that was first before, then the masters, then the slaves.

        A stale or restarted name server may list none. Then the old list stays.
        """
        stale = self._instance.name_servers.generations.stale(groups)
        own = [group for group in groups if group.cluster == self._config.broker_cluster_name and group.broker_name not in stale]
        if listed := [address for _, address in sorted(member for group in own for member in group.broker_addrs.items())]:
            self._brokers = sorted(listed, key=lambda one: one not in self._brokers[:1])
            self._generations = {group.broker_name: group.generation for group in own if group.broker_addrs}

    async def _listed(self) -> list[str]:
        """Fetch the list of brokers from the name servers, and return it. Raises `ConnectionLost` if it is empty."""
        cluster = self._config.broker_cluster_name
        groups, _ = await self._instance.name_servers.groups()
        self._take(groups.values())
        self._drop_fenced()
        if not self._brokers:
            raise ConnectionLost(
                f"the proxy cannot fetch the users of the cluster {cluster} from a broker, "
                "because the name servers list no usable broker of that cluster: check the proxy's --cluster",
                definite=True,
            )
        return self._brokers

    async def _ask_one(self, code: int, fields: dict[str, str], address: str) -> Command:
        """Send the request to one broker, and return its successful answer.

        Raises `ConnectionLost` if another broker should be asked, and `RemoteRefused` for any other refusal.
        """
        answer = await self._instance.remoting.request(address, code, fields)
        # The broker serves this request only at its admin port, and its refusal names that port.
        if port := answer.ext.get(ADMIN_PORT):
            answer = await self._instance.remoting.request((parse_address(address)[0], int(port)), code, fields)
        if answer.code != ResponseCode.SUCCESS:
            # The broker is stopping or handing over. Any other broker has the users too.
            if isinstance(refusal_of(answer), NotTheMaster):
                raise ConnectionLost(
                    f"broker {address} cannot tell the proxy its users now, which the proxy needs to check clients: {answer.remark}",
                    definite=True,
                )
            raise RemoteRefused(
                ResponseCode.SYSTEM_ERROR,
                f"broker {address} has refused the proxy's request for its users, which the proxy needs to check clients: {answer.remark}",
            )
        return answer
