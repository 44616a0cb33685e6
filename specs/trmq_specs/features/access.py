"""# Access control

A broker with `authenticationEnabled` and `authorizationEnabled` serves a request only if a user has signed it, and that user's policies
allow it. An operator changes a user at the master. The change is *confirmed* when the master has answered it with success and without a
warning. Until then, a request may meet the old rights or the new ones.

With `clusterAuthenticationEnabled`, a name server takes a change only from the brokers' user and from the operator.

Sources: ref:features#5.1, #5.2.

**Not promised**:

- That a signature of Apache's clients is valid only once. It has no nonce.
- That traffic is secret, or that answers are genuine. That needs TLS.
- That a slave or a former master which is cut off from its group knows a change.
- That routes, the names of topics and the addresses of brokers are secret. A name server tells them to everybody.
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
    """Model: each user's right, which is unknown during a change, and the sends that were under way with a known right."""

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
    "No consumer gets a message whose request was unsigned, signed with a wrong password, altered, or copied from a request of trmq's "
    "client. With signatureNonceRequired, that also holds for a copy of any other client's request.",
    source=SIGNATURES,
    mutants=("body_is_not_signed", "stamp_is_ignored"),
    upstream="a copied request is accepted",
    modes=FEATURE_MODES,
    visible="client",
)
def no_forgery(history: History) -> Witnesses:
    got = consumed(history)
    return ((event, event.id not in got) for event in history.events if isinstance(event, SendBegan) and event.forgery)


@clause(
    "P-ACC-2",
    "After a user's right to send was taken away and that was confirmed, every later master refuses its sends, and no consumer gets them. "
    "This holds until the next change of that user begins.",
    source=POLICIES,
    mutants=("changed_user_stays_cached", "users_are_not_written"),
    upstream="each broker has its own users, so a new master may have other ones",
    modes=FEATURE_MODES,
    visible="client",
)
def revoked_stays_revoked(history: History) -> Witnesses:
    got = consumed(history)
    return ((event, event.refused and event.id not in got) for event in ended_with(history, allowed=False))


@clause(
    "P-ACC-3",
    "After a user's right to send or to consume was given and that was confirmed, no later master refuses its sends or its pulls with "
    "NO_PERMISSION. It also gets all else that its entries allow, whatever other users do or lose. This holds until the next change of "
    "that user begins.",
    source=POLICIES,
    mutants=("users_are_not_replicated",),
    upstream="each broker has its own users, so a new master may have other ones",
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
    "No answer, no file of users and no commit log has a user's password.",
    source=POLICIES,
    mutants=("password_is_not_sealed",),
    upstream="answers and files have the passwords (ref:features#A1, #A2)",
    modes=FEATURE_MODES,
)
def passwords_stay_secret(history: History) -> Witnesses:
    return ((event, not event.has_password) for event in history.events if isinstance(event, Inspected))


@clause(
    "P-ACC-5",
    "After a user's right to consume was taken away and that was confirmed, it gets no later message, also not by a pull that was held. "
    "This holds until the next change of that user begins.",
    source=POLICIES,
    mutants=("held_pull_outlives_its_right",),
    upstream="a held pull is not checked again",
    modes=FEATURE_MODES,
    visible="client",
)
def nothing_after_revocation(history: History) -> Witnesses:
    for event, rights in steps(history):
        if isinstance(event, Consumed):
            yield event, event.id not in rights.hidden[event.user]


@clause(
    "P-ACC-6",
    "A name server with clusterAuthenticationEnabled refuses to close a broker group, to register a broker, to remove a route and to "
    "write its key-value configuration, unless the brokers' user or the operator has signed the request.",
    source=SIGNATURES,
    mutants=("name_server_checks_no_change",),
    upstream="a name server checks no users",
    modes=FEATURE_MODES,
    visible="client",
)
def routes_stay_protected(history: History) -> Witnesses:
    return ((event, event.refused) for event in history.events if isinstance(event, ChangeAsked))


@clause(
    "P-ACC-7",
    "Only a Super user may make a Super user, or pull from a broker's internal topics. Any other user may change a user, a policy, a topic "
    "or a consumer group, or pull from a topic, only if an entry of its policies allows that. No user gets the replies for a client id "
    "that a broker has reserved for another user.",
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
    "After its first 21 wrong passwords, a connection that waits for each refusal can try at most ten passwords a second. After more "
    "than 101 new connections of one address have failed at once, a quick answer no longer shows that a password is right.",
    source=SIGNATURES,
    mutants=("a_guess_is_refused_at_once",),
    upstream="delays no refusal",
    modes=FEATURE_MODES,
    visible="client",
)
def guessing_is_slow(history: History) -> Witnesses:
    yield from ((event, event.count <= FREE_GUESSES + GUESSES_A_SECOND * event.seconds) for event in history.all(Guessed))
    yield from ((event, not event.is_found) for event in history.all(GuessedHastily) if event.count > FREE_CONNECTIONS)
