"""`Api`: the web console's HTTP routes below /api/. It decides as which user each request runs, and turns errors into JSON.

A GET route shows what the `Watcher` has sampled, or fetches it as the console's own user. If a login is required, it shows only the
topics and groups that the *visitor* may see: the user who has logged in. A POST route opens a client as the visitor.
So the brokers check that user's rights to messages, users, a broker's page, and each change.

If the console requires a login, `routes` protects every route that is not in `PUBLIC`. So a new route needs no step of its own.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import TypeVar

import msgspec
import trio
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from trmq.client import Client
from trmq.client.internals import note_changes
from trmq.cluster_ops.survey.reports import is_denial
from trmq.credentials import Credentials
from trmq.errors import ConfigError, MessageIllegal, RouteNotFound, TrmqError
from trmq.wire.visible_names import ALL_NAMES, VisibleNames

from . import actions, brokers, messages, topic_actions, users, views, whereabouts
from .browse import Browse, browse
from .fields import FilledText
from .logins import Logins
from .password_check import Connect, PasswordCheck
from .switches import Switches
from .visitor_view import group_page, seen_by, topic_page
from .watcher import NO_BROKER_YET, Watcher

logger = logging.getLogger("trmq.console")
audit = logging.getLogger("trmq.audit")

REQUEST_BYTES_MAX = 1 << 20
REQUEST_S = 30.0
"""The time limit of one request."""
CLIENTS_MAX = 8
"""The most clients that are open for visitors at once. Further requests wait."""
PUBLIC = frozenset({"session", "login"})
"""The routes that the login form needs."""
NO_USERS = (
    "nobody can log in, because the brokers have no users: turn on access control, or start the console without --require-login, and "
    "beyond loopback with --no-users"
)
T = TypeVar("T")
A = TypeVar("A", bound=actions.Action)
U = TypeVar("U", bound=users.OfUser)
Handler = Callable[[Request], Awaitable[object]]


class Login(msgspec.Struct):
    """The body of a login request."""

    user: FilledText
    password: FilledText


class LoginRequired(Exception):
    """The console requires a login, and the request has no valid one."""


class Api:
    """The handlers of the routes. Each returns a value that `_answer` encodes as JSON.

    `connect(credentials=...)` opens a client. With `require_login`, the pages need a login whatever the brokers say.
    """

    def __init__(self, watcher: Watcher, connect: Connect, switches: Switches, *, require_login: bool) -> None:
        self._watcher = watcher
        self._connect = connect
        self._switches = switches
        self._always_requires_login = require_login
        self._logins = Logins(PasswordCheck(watcher, connect))
        self._clients = trio.CapacityLimiter(CLIENTS_MAX)
        self._resending = trio.Lock()
        """Held during a resend, which looks for an earlier copy and then sends. Two resends at once would both find none."""

    def routes(self) -> list[Route]:
        gets: dict[str, Handler] = {
            "session": self._session,
            "overview": partial(self._sampled, views.overview),
            "timeline": partial(self._sampled, views.timeline),
            "topics": partial(self._sampled, views.topics),
            "topic-names": partial(self._sampled, views.topic_names),
            "groups": partial(self._sampled, views.groups),
            "topic": self._topic,
            "group": self._group,
        }
        posts: dict[str, Handler] = {
            "login": self._login,
            "logout": self._logout,
            "search": partial(self._as_visitor, messages.search, messages.Search),
            "trace": partial(self._as_visitor, messages.trace, messages.Trace),
            "dead-letters": partial(self._as_visitor, messages.dead_letters, messages.Letters),
            "browse": partial(self._as_visitor, browse, Browse),
            "fate": partial(self._as_visitor, whereabouts.fate, whereabouts.Fate),
            "waiting": partial(self._as_visitor, whereabouts.waiting, whereabouts.Waiting),
            "users": partial(self._as_visitor, users.users, users.Users),
            "user": partial(self._as_visitor, users.user, users.OneUser),
            "broker": partial(self._as_visitor, brokers.broker, brokers.OneBroker),
            "clients": partial(self._as_visitor, brokers.clients, brokers.Clients),
            "resend-preview": partial(self._as_visitor, partial(messages.resend, dry_run=True), messages.Resend),
            "resend": self._resend,
            "send": partial(self._sending, messages.send, messages.Send),
            "reset": partial(self._changing, partial(actions.reset, self._watcher.picture), actions.Reset),
            "set-topic": partial(self._changing, actions.set_topic, actions.SetTopic),
            "set-group": partial(self._changing, actions.set_group, actions.SetGroup),
            "transfer": partial(self._changing, actions.transfer, actions.Transfer),
            "set-retention": partial(self._deleting, topic_actions.set_retention, topic_actions.SetRetention),
            "purge-topic": partial(self._deleting, topic_actions.purge, topic_actions.PurgeTopic),
            "delete-topic": partial(self._deleting, topic_actions.delete, topic_actions.DeleteTopic),
            "create-user": partial(self._changing_user, users.create, users.CreateUser),
            "set-user": partial(self._changing_user, users.set_user, users.SetUser),
            "set-password": partial(self._changing_user, users.set_password, users.SetPassword),
            "drop-old-password": partial(self._changing_user, users.drop_old_password, users.DropOldPassword),
            "delete-user": partial(self._changing_user, users.delete, users.DeleteUser),
            "set-permission": partial(self._changing_user, users.set_permission, users.SetPermission),
        }
        tables = {"GET": gets, "POST": posts}
        return [self._route(method, name, handler) for method, table in tables.items() for name, handler in table.items()]

    def _route(self, method: str, name: str, handler: Handler) -> Route:
        if name not in PUBLIC:
            handler = partial(self._protected, handler)
        return Route(f"/api/{name}", partial(_answer, handler), methods=[method])

    @property
    def _requires_login(self) -> bool:
        return self._always_requires_login or self._watcher.requires_login

    async def _is_locked_out(self, request: Request) -> bool:
        """Whether the console requires a login, and the request has no valid one."""
        return self._requires_login and await self._logins.rechecked_user(_token(request)) is None

    async def _protected(self, handler: Handler, request: Request) -> object:
        if await self._is_locked_out(request):
            raise LoginRequired
        return await handler(request)

    async def warn_if_nobody_can_log_in(self) -> None:
        """Wait for the first answer of a broker, and log a warning if the required login is impossible."""
        await self._watcher.broker_answered.wait()
        if self._requires_login and not self._watcher.picture.guarded:
            logger.warning(NO_USERS)

    def _visible_names(self, request: Request) -> VisibleNames:
        return self._logins.visible_names(_token(request)) if self._requires_login else ALL_NAMES

    async def _sampled(self, view: Callable[[Watcher], object], request: Request) -> object:
        """Serve a view of the watcher's samples. A new visitor may wait a moment for new ones."""
        await self._watcher.visit()
        return view(seen_by(self._visible_names(request), self._watcher))

    async def _fetched(self, view: Callable[[Watcher, str], Awaitable[object]], request: Request) -> object:
        """Serve a view of the topic or group in the parameter `name`. The console's own user asks the brokers for it."""
        name = _name(request)
        if not self._watcher.broker_answered.is_set():  # a broker that has just started may require a login
            raise HTTPException(503, NO_BROKER_YET)
        await self._watcher.visit()
        return await view(seen_by(self._visible_names(request), self._watcher), name)

    async def _topic(self, request: Request) -> object:
        """Serve the page of a topic. `may_delete` says whether it offers the changes that can lose messages."""
        names = self._visible_names(request)
        if not names.shows_topic(_name(request)):
            raise HTTPException(403, "your user has no permission on this topic")

        async def view(watcher: Watcher, name: str) -> object:
            found = topic_page(names, await views.topic(watcher, name))
            return found | {"may_delete": self._switches.refusal_to_delete(watcher.picture.all_authorize) is None}

        return await self._fetched(view, request)

    async def _group(self, request: Request) -> object:
        names = self._visible_names(request)
        if not names.shows_group(_name(request)):
            raise HTTPException(403, "your user has no permission on this consumer group")

        async def view(watcher: Watcher, name: str) -> object:
            return group_page(names, name, await views.group(watcher, name))

        return await self._fetched(view, request)

    async def _as_visitor(
        self, work: Callable[[Client, T], Awaitable[object]], kind: type[T], request: Request, lock: trio.Lock | None = None
    ) -> object:
        """Decode the request's body as `kind`, and run `work` with a new client that has the visitor's credentials.

        Without a login the client has no credentials, and the answer is 401 if a broker has access control. `lock` is held around the work.
        """
        asked = await _read(request, kind)
        user = self._logins.user(_token(request))
        if user is None and self._guarded():
            raise HTTPException(401, "the brokers have access control: log in as one of their users")
        async with lock or nullcontext(), self._clients, self._connect(credentials=user) as mq:
            return await work(mq, asked)

    async def _sending(
        self, work: Callable[[Client, T], Awaitable[object]], kind: type[T], request: Request, lock: trio.Lock | None = None
    ) -> object:
        """Run `_as_visitor` for a request that sends messages. A read-only console answers 403."""
        if refusal := self._switches.refusal_to_send():
            raise HTTPException(403, refusal)
        return await self._as_visitor(work, kind, request, lock)

    async def _resend(self, request: Request) -> object:
        """Resend dead letters, one request at a time, and write that to the audit log."""

        async def logged(mq: Client, asked: messages.Resend) -> object:
            self._audit(request, f"a resend of {len(asked.letters)} dead letters of {asked.group!r}")
            return await messages.resend(mq, asked)

        return await self._sending(logged, messages.Resend, request, self._resending)

    def _audit(self, request: Request, what: str) -> None:
        """Log the user and the browser's address for a change.

        The brokers log changes too, but they see only the console's address.
        """
        user = self._logins.user(_token(request))
        browser = request.client and request.client.host
        audit.info("user %r at %s confirms %.500s", user and user.access_key, browser, what)

    async def _changing(self, work: Callable[[Client, A], Awaitable[object]], kind: type[A], request: Request) -> object:
        """Run a change of offsets, settings or masters."""
        refusal = self._switches.refusal_to_change(self._watcher.picture.all_guarded)
        return await self._unless_refused(refusal, work, kind, request)

    async def _deleting(self, work: Callable[[Client, A], Awaitable[object]], kind: type[A], request: Request) -> object:
        """Run a change that can lose a topic's messages."""
        refusal = self._switches.refusal_to_delete(self._watcher.picture.all_authorize)
        return await self._unless_refused(refusal, work, kind, request)

    async def _changing_user(self, work: Callable[[Client, U], Awaitable[actions.View]], kind: type[U], request: Request) -> object:
        """Run a change of a user. Its answer or its error has the brokers' warnings, and it ends the logins that it locks out."""

        async def noted(mq: Client, asked: U) -> object:
            notes = note_changes(mq.admin.access)
            try:
                answer = await work(mq, asked)
            except TrmqError as error:
                error.args = ("; ".join([str(error), *notes.warnings]),)
                raise
            finally:
                # A change that fails or times out at one broker group may be in force at the others.
                if notes.is_in_force and asked.locks_out():
                    self._logins.end_all_of(asked.user)
            return answer | {"warnings": notes.warnings} if notes.warnings else answer

        refusal = self._switches.refusal_to_change_users(self._watcher.picture.all_authorize)
        return await self._unless_refused(refusal, noted, kind, request)

    async def _unless_refused(
        self, refusal: str | None, work: Callable[[Client, A], Awaitable[object]], kind: type[A], request: Request
    ) -> object:
        """Run `_as_visitor` for a change of the cluster, or answer 403 with the `refusal`. A confirmed change goes to the audit log."""

        async def logged(mq: Client, asked: A) -> object:
            if asked.confirm:
                self._audit(request, repr(asked))
            return await work(mq, asked)

        # While no broker has answered, this raises 503. The refusal would wrongly say that a broker has no users.
        self._guarded()
        if refusal:
            raise HTTPException(403, refusal)
        return await self._as_visitor(logged, kind, request)

    def _guarded(self) -> list[str]:
        """The addresses of the brokers with access control. Raises 503 while no broker has answered, because they are unknown then."""
        if self._watcher.picture.is_blank:
            raise HTTPException(503, "no broker has told the console whether a login is needed: try again when the overview shows one")
        return self._watcher.picture.guarded

    async def _session(self, request: Request) -> object:
        """Tell the page who is logged in, and what the console allows. A visitor who is locked out learns only that a login is needed."""
        if await self._is_locked_out(request):
            return {"login_required": True, "user": None}
        user = self._logins.user(_token(request))
        picture = self._watcher.picture
        switches = self._switches
        rights = {"read_only": switches.read_only, "may_change": switches.refusal_to_change(picture.all_guarded) is None}
        rights["all_authorize"] = picture.all_authorize
        return {"login_required": self._requires_login, "guarded": bool(picture.guarded), "user": user and user.access_key, **rights}

    async def _login(self, request: Request) -> object:
        """Check the user's password at the brokers, and return the token for later requests."""
        asked = await _read(request, Login)
        picture = self._watcher.picture
        if not picture.is_blank and not picture.guarded:
            if self._requires_login:
                raise HTTPException(409, NO_USERS)
            raise HTTPException(400, "no known broker has access control, so no login is needed")
        ip = request.client.host if request.client else ""
        return {"token": await self._logins.log_in(Credentials(asked.user, asked.password), ip)}

    async def _logout(self, request: Request) -> object:
        self._logins.end(_token(request))
        return {}


def _token(request: Request) -> str:
    """The request's login token, or "". It has a header of its own, because a reverse proxy may use Authorization."""
    return request.headers.get("X-Trmq-Login", "")


def _name(request: Request) -> str:
    if not 0 < len(name := request.query_params.get("name", "")) <= 255:
        raise HTTPException(400, "the query parameter `name` is missing or too long: give a name of 1 to 255 characters")
    return name


async def _read(request: Request, kind: type[T]) -> T:
    """Decode the request's JSON body as `kind`. Raises 413 if it is too large, and 400 if it is invalid."""
    body = bytearray()
    try:
        async for part in request.stream():
            # The rest of a body that is too large is read and dropped. A browser reads the answer only when it has sent everything.
            if len(body) <= REQUEST_BYTES_MAX:
                body += part
        if len(body) > REQUEST_BYTES_MAX:
            raise HTTPException(413, "the request has more than 1 MiB: send a large message with `trmq produce`")
        return msgspec.json.decode(body, type=kind)
    except (ValueError, RecursionError, ClientDisconnect) as error:
        raise HTTPException(400, f"the request cannot be read: {error}") from None


async def _answer(handler: Handler, request: Request) -> Response:
    """Run the handler for at most `REQUEST_S`, and return its result or its error as a JSON response."""
    try:
        with trio.move_on_after(REQUEST_S):
            return _json(await handler(request))
        raise HTTPException(504, f"the request did not finish within {REQUEST_S:g} s; a send or a change may have happened")
    except LoginRequired:
        return _json({"error": "this console requires a login: log in as a user of the brokers", "login_required": True}, 401)
    except HTTPException as error:
        return _json({"error": error.detail}, error.status_code)
    except TrmqError as error:
        is_mistake = isinstance(error, ConfigError | MessageIllegal | RouteNotFound)
        return _json({"error": str(error)}, 400 if is_mistake else 403 if is_denial(error) else 502)


def _json(value: object, status: int = 200) -> Response:
    """A JSON response. It uses `json`, which unlike msgspec can write a sender's text that is not valid Unicode."""
    return Response(json.dumps(value, default=msgspec.to_builtins, separators=(",", ":")), status, media_type="application/json")
