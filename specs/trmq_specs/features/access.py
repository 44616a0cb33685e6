"""# Access control

A broker with `authenticationEnabled` and `authorizationEnabled` serves a request only if a user has signed it, and that user's policies
allow the request. The settings `authenticationWhitelist` and `authorizationWhitelist` can exempt request codes from these checks. An
operator changes a user with a command such as `trmq user allow` or `trmq user revoke`. The change is *confirmed* when the broker group's
master has answered it with success and without a warning. Until then, a broker may check a request against either the user's old
permissions or the new ones.

With `clusterAuthenticationEnabled`, a name server accepts a request that changes its data only from two users: the brokers' own user
(`innerClientAuthenticationCredentials`), and the operator (`initAuthenticationUser`). The exception is a proxy's report that it does not
reach a master, which any user may send.

The clauses of this page are based on the description of Apache RocketMQ's access control in ref:features#5.1, #5.2.

**Not promised**:

- A server may accept the same signed request from one of Apache's clients more than once. The request's signature has no nonce (a value
  that is used only once), so somebody who has copied the request can send it again.
- Access control (users and their policies) does not keep network traffic secret, and does not prove that an answer really comes from the
  server. Both need TLS.
- While a slave or a former master is cut off from the rest of its broker group, it may not know that a user has been changed.
- The addresses of brokers are not secret, nor is the route of a topic. A name server gives them to every client that asks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import History
from trmq_specs.history.event import FeatureEvent

SIGNATURES = "ref:features#5.1"
POLICIES = "ref:features#5.2"
FREE_GUESSES = 21
"""How many wrong passwords a connection may try before `GUESSES_A_SECOND` limits it."""
GUESSES_A_SECOND = 10
FREE_CONNECTIONS = 101


@dataclass(frozen=True)
class RightChanging(FeatureEvent):
    """An operator begins to give a user its right on the topic, or to take it away."""

    user: str
    allowed: bool


@dataclass(frozen=True)
class RightConfirmed(FeatureEvent):
    """The master has confirmed the change that the user's last `RightChanging` began."""

    user: str


@dataclass(frozen=True)
class SendBegan(FeatureEvent):
    """A client begins a send in the name of `user`.

    `forgery` says how the request was made without the user's password. It is empty for a genuine request.
    """

    id: str
    user: str
    forgery: str = ""


@dataclass(frozen=True)
class SendEnded(FeatureEvent):
    """The newest master has answered a send. `refused`: with NO_PERMISSION."""

    id: str
    refused: bool


@dataclass(frozen=True)
class Consumed(FeatureEvent):
    """A client of this user has got the message."""

    id: str
    user: str


@dataclass(frozen=True)
class PullEnded(FeatureEvent):
    """The newest master has answered a pull, and no change of its user was under way. `refused`: with NO_PERMISSION."""

    user: str
    refused: bool


@dataclass(frozen=True)
class Overreached(FeatureEvent):
    """A broker has answered a `request` that none of the user's policy entries allows."""

    request: str
    user: str
    refused: bool


@dataclass(frozen=True)
class Entitled(FeatureEvent):
    """A broker has met a `request` that the user's confirmed policy entries allow. `refused`: it has not served it."""

    request: str
    user: str
    refused: bool


@dataclass(frozen=True)
class GuessedHastily(FeatureEvent):
    """An address has failed with `count` new connections at once. `is_found`: its next one had the right password accepted at once."""

    count: int
    is_found: bool


@dataclass(frozen=True)
class Guessed(FeatureEvent):
    """One connection has tried `count` wrong passwords, each after the answer to the one before. That took `seconds`."""

    count: int
    seconds: float


@dataclass(frozen=True)
class ChangeAsked(FeatureEvent):
    """A name server has answered the `request` for a change, from a `sender` that is neither a server nor the operator."""

    request: str
    sender: str
    refused: bool


@dataclass(frozen=True)
class Inspected(FeatureEvent):
    """An answer or a file that describes users was searched for their passwords."""

    what: str
    has_password: bool


class Rights:
    """Model: whether each user may send to the test's topic and consume from it. While an operator is changing a user, the model treats
    this as unknown. It also lists the sends during which their user was not being changed, because the tests check only these."""

    def __init__(self) -> None:
        self.known: dict[str, bool] = {}  # user → its confirmed right; absent during a change
        self.wanted: dict[str, bool] = {}  # user → the right that its last change asks for
        self.sending: dict[str, tuple[str, bool]] = {}  # message → its user, and that user's right when the send began
        self.hidden: dict[str, set[str]] = defaultdict(set)  # user → the messages sent since it has lost its right

    def step(self, event: object) -> None:
        match event:
            case RightChanging(user=user):
                self.wanted[user] = event.allowed
                self.known.pop(user, None)
                self.hidden.pop(user, None)
                self.sending = {id: sent for id, sent in self.sending.items() if sent[0] != user}
            case RightConfirmed(user=user):
                self.known[user] = self.wanted[user]
            case SendBegan(id=id, user=user, forgery=""):
                if user in self.known:
                    self.sending[id] = user, self.known[user]
                for other in [name for name, allowed in self.known.items() if not allowed]:
                    self.hidden[other].add(id)


def steps(history: History) -> Iterator[tuple[object, Rights]]:
    """Each event, with the model after it."""
    rights = Rights()
    for event in history.events:
        rights.step(event)
        yield event, rights


def consumed(history: History) -> set[str]:
    """The ids of the messages that any user has got."""
    return {event.id for event in history.events if isinstance(event, Consumed)}


def ended_with(history: History, allowed: bool) -> Iterator[SendEnded]:
    """The sends whose user had this right from their beginning to their end."""
    for event, rights in steps(history):
        if isinstance(event, SendEnded) and event.id in rights.sending and rights.sending[event.id][1] == allowed:
            yield event


@clause(
    "P-ACC-1",
    "No consumer receives a message whose send request was unsigned, was signed with a wrong password, was altered after it was signed, "
    "or was a copy (replay) of a request from trmq's client. With the setting signatureNonceRequired, this also holds for a copy of a "
    "request from any other client, because the broker then refuses each signature without a nonce (a value that makes a request valid "
    "only once). Exception: the signature of Apache's remoting clients covers a request's body and the values of its fields, but not the "
    "request's code, the names of its fields, or the borders between them. So a broker may accept a request in which these parts were "
    "altered, unless it has the setting signatureNonceRequired, with which it refuses all signatures of Apache's clients. Exception: a "
    "gRPC client signs only the time, so its signature does not protect the content of a request.",
    source=SIGNATURES,
    mutants=("body_is_not_signed", "stamp_is_ignored"),
    upstream="accepts a copied request",
    modes=FEATURE_MODES,
    visible="client",
)
def no_forgery(history: History) -> Witnesses:
    got = consumed(history)
    return ((event, event.id not in got) for event in history.events if isinstance(event, SendBegan) and event.forgery)


@clause(
    "P-ACC-2",
    "After an operator has revoked a user's permission to send (for example with `trmq user revoke`) and the master has confirmed that "
    "change, this master and every later master of the broker group refuse the user's sends. No consumer receives the messages of these "
    "sends. Both promises last until an operator begins the next change of that user. From then on, the permissions that result from that "
    "change decide. A change is confirmed when the master has answered it with success and without a warning.",
    source=POLICIES,
    mutants=("changed_user_stays_cached", "users_are_not_written"),
    upstream="each broker has its own list of users, so a new master may have different users",
    modes=FEATURE_MODES,
    visible="client",
)
def revoked_stays_revoked(history: History) -> Witnesses:
    got = consumed(history)
    return ((event, event.refused and event.id not in got) for event in ended_with(history, allowed=False))


@clause(
    "P-ACC-3",
    "After an operator has granted a user the permission to send or to consume (for example with `trmq user allow`) and the master has "
    "confirmed that change, neither this master nor a later master of the broker group refuses the user's sends or pulls with "
    "NO_PERMISSION. The brokers also serve every other request that the user's policy entries allow, whatever other users do and whatever "
    "permissions other users lose. Both promises last until an operator begins the next change of that user. From then on, the "
    "permissions that result from that change decide. A change is confirmed when the master has answered it with success and without a "
    "warning. Exception: a broker may refuse a request for a reason that does not concern the user, also with NO_PERMISSION. For example, "
    "an operator may have made the topic or the broker read-only, or may have disabled consumption for the consumer group.",
    source=POLICIES,
    mutants=("users_are_not_replicated",),
    upstream="each broker has its own list of users, so a new master may have different users",
    modes=FEATURE_MODES,
    visible="client",
)
def granted_stays_granted(history: History) -> Witnesses:
    yield from ((event, not event.refused) for event in ended_with(history, allowed=True))
    for event, rights in steps(history):
        if isinstance(event, PullEnded) and rights.known.get(event.user):
            yield event, not event.refused
    yield from ((event, not event.refused) for event in history.all(Entitled))


@clause(
    "P-ACC-4",
    "A user's password appears as plain text in no answer from a server, in no file in which a broker stores the users, and in no commit "
    "log.",
    source=POLICIES,
    mutants=("password_is_not_sealed",),
    upstream="answers and files contain the passwords (ref:features#A1, #A2)",
    modes=FEATURE_MODES,
)
def passwords_stay_secret(history: History) -> Witnesses:
    return ((event, not event.has_password) for event in history.events if isinstance(event, Inspected))


@clause(
    "P-ACC-5",
    "After an operator has revoked a user's permission to consume (for example with `trmq user revoke`) and the master has confirmed that "
    "change, the user receives no message that is sent later. This also holds for a pull that was already waiting at the broker (a long "
    "poll). The promise lasts until an operator begins the next change of that user. From then on, the permissions that result from that "
    "change decide. A change is confirmed when the master has answered it with success and without a warning. Exception: a slave or a "
    "former master that is cut off from the rest of its broker group may still use the user's old permissions.",
    source=POLICIES,
    mutants=("held_pull_outlives_its_right",),
    upstream="does not check the permission again for a pull that is already waiting",
    modes=FEATURE_MODES,
    visible="client",
)
def nothing_after_revocation(history: History) -> Witnesses:
    for event, rights in steps(history):
        if isinstance(event, Consumed):
            yield event, event.id not in rights.hidden[event.user]


@clause(
    "P-ACC-6",
    "A name server with clusterAuthenticationEnabled refuses the following requests, unless they are signed by the brokers' own user "
    "(innerClientAuthenticationCredentials) or by the operator (initAuthenticationUser): closing a broker group for sends (`mqadmin "
    "wipeWritePerm`), registering a broker, removing a route, and writing the name server's key-value configuration.",
    source=SIGNATURES,
    mutants=("name_server_checks_no_change",),
    upstream="a name server does not check users",
    modes=FEATURE_MODES,
    visible="client",
)
def routes_stay_protected(history: History) -> Witnesses:
    return ((event, event.refused) for event in history.events if isinstance(event, ChangeAsked))


@clause(
    "P-ACC-7",
    "Only a user of the type Super may make another user a Super user, or pull from a broker's internal topics. Any other user may change "
    "a user, a policy, a topic or a consumer group, or pull from a topic, only if an entry in that user's policies allows it. In "
    "request-reply messaging, no user receives the replies for a client id that a broker has reserved for another user. A broker reserves "
    "a client id for the first user who signs a heartbeat with that id. The reservation lasts while the client is connected, and for five "
    "minutes after its last heartbeat.",
    source=POLICIES,
    mutants=("each_user_is_a_super_user",),
    upstream="not compared",
    modes=FEATURE_MODES,
    visible="client",
)
def no_right_without_an_entry(history: History) -> Witnesses:
    return ((event, event.refused) for event in history.all(Overreached))


@clause(
    "P-ACC-8",
    "After its first 21 wrong passwords, a connection that waits for the server's refusal of each password can try at most ten passwords "
    "per second. A client may also guess without waiting, with a new connection for each guess. The server delays its refusals, so such a "
    "client could take a quick answer as the sign of a right password. But after more than 101 new connections from one address have "
    "failed to authenticate in one burst, the server also delays its answer to a new connection from that address that has the right "
    "password. Exception: a gRPC endpoint checks up to 16 client ids of one connection at the same time, so a gRPC connection can try 16 "
    "times as many passwords.",
    source=SIGNATURES,
    mutants=("a_guess_is_refused_at_once",),
    upstream="refuses each wrong password without a delay",
    modes=FEATURE_MODES,
    visible="client",
)
def guessing_is_slow(history: History) -> Witnesses:
    yield from ((event, event.count <= FREE_GUESSES + GUESSES_A_SECOND * event.seconds) for event in history.all(Guessed))
    yield from ((event, not event.is_found) for event in history.all(GuessedHastily) if event.count > FREE_CONNECTIONS)
