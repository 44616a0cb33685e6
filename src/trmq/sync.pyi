# Generated from the Trio client by `python tests/support/sync_stub.py`. Do not edit.

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Generic, Literal, Self, Unpack, overload

from cattrs import BaseConverter
from opentelemetry.metrics import MeterProvider
from opentelemetry.trace import TracerProvider

from trmq.client.admin.access import Permission, User
from trmq.client.admin.dead_letters import DeadLetter, Resent
from trmq.client.admin.results import BrokerInfo, QueueProgress, QueueStats
from trmq.client.client import Format, Topics
from trmq.client.core.routes import TopicRoute
from trmq.client.health_check import Health
from trmq.client.send.sender import Selector
from trmq.client.topic import T
from trmq.client.values.delivery import V
from trmq.client.values.messages import Body, Message, MessageOptions, Received, SendResult
from trmq.client.values.options import ConsumerSettings, FromWhere, QueueCallback
from trmq.credentials import Credentials
from trmq.host import Host
from trmq.message import MessageQueue
from trmq.tls import Tls
from trmq.wire.bodies.report import HARuntimeInfo
from trmq.wire.trace import TraceRecord

def connect(
    namesrv: str | Sequence[str] | None = None,
    *,
    config: str | Path | None = None,
    credentials: Credentials | None = None,
    tls: Tls | bool = False,
    host: Host | None = None,
    offsets_folder: str | None = None,
    default_topic_queues: int = 4,
    drain_timeout: float = 5.0,
    tracing: bool | TracerProvider = False,
    metrics: bool | MeterProvider = False,
    namespace: str = "",
    message_trace: bool | str = False,
    stop_on_sigterm: bool = False,
    max_message_size: int = ...,
) -> Client:
    """Open a client whose calls block. The arguments are those of `trmq.connect`.

    Clients, producers, consumers and readers are like files: use them in a `with` block, or call `close()`. Closing a client closes what
    was opened without `with`. A client that is still open when the program ends is closed then. One that is dropped is closed with a
    `ResourceWarning`. A forked child opens its own client.

    >>> import trmq.sync
    >>> with trmq.sync.connect(namesrv) as mq, mq.producer() as producer:
    ...     print(producer.send("orders", b"hello").status.name)
    ...     with mq.consumer("orders", group="billing", from_where="first") as consumer, next(consumer) as message:
    ...         print(message.body)
    SEND_OK
    b'hello'
    """

class Client:
    """Opens producers, consumers and readers, and holds `admin`. `connect` yields it."""

    admin: Admin

    @property
    def client_id(self) -> str:
        """The name under which brokers and `trmq group show` know this client."""

    def producer(
        self,
        *,
        group: str = ...,
        timeout: float = ...,
        retries: int = ...,
        compress_over: int | None = ...,
        create_topics: bool = True,
        avoid_slow: bool = False,
        retry_other_broker_when_not_stored_ok: bool = False,
        retry_in_group: float | None = None,
        then_other_groups: bool = False,
        keys_stay: bool = False,
        linger: float | None = None,
        max_batch_size: int = ...,
        buffer_messages: int = ...,
        buffer_bytes: int = ...,
        checker: Callable[[Received], bool | None] | None = None,
        check_topics: Sequence[str] = ...,
    ) -> Producer:
        """A producer of `group`.

        `timeout`: seconds for one send with all its tries. `retries`: further tries on other brokers. `compress_over`: zlib compresses
        bodies above this many bytes (None: never). `create_topics`: let the broker create unknown topics (autoCreateTopicEnable).
        `avoid_slow`: avoid slow brokers for a while, like Java's sendLatencyFaultEnable. Failed brokers are always avoided.
        `retry_other_broker_when_not_stored_ok`: after a status other than SEND_OK (stored, but not flushed or replicated in time), store
        the message again on another broker. If no try gets SEND_OK, the last status is returned.
        `retry_in_group`: seconds for which a send with an unknown outcome is repeated at the same broker group, which can recognise it
        (duplicateWindowKeys). Then the send fails, or with `then_other_groups` it goes on at other groups and may be stored twice.
        `keys_stay`: a sharding key keeps its queue during an outage, and its sends fail. Otherwise it moves after some seconds.
        `linger`: seconds for which a message waits for others, so that they go in one batch of up to `max_batch_size` bytes. While
        `buffer_messages` or `buffer_bytes` are unanswered, further calls wait. Closing sends the buffer, and raises as `flush` does.
        `checker(message)` tells a broker the outcome of a transaction of `group`: True (commit), False (roll back) or None (not known yet).
        The brokers of the topics that this client has used can ask it, and those of `check_topics`. Without a `group`, it is
        asked only about `check_topics` and the topics of this producer's transactions.
        """

    @overload
    def topic(self, name: str, kind: type[T], *, codec: Format = "json", converter: BaseConverter | None = None) -> Topic[T]: ...
    @overload
    def topic(self, name: str, kind: object, *, codec: Format = "json", converter: BaseConverter | None = None) -> Topic[Any]: ...
    def consumer(
        self,
        topic: Topics,
        *,
        group: str,
        filter: str = "*",
        orderly: bool = False,
        broadcasting: bool = False,
        from_where: FromWhere | str = ...,
        from_ms: float | None = None,
        strategy: str = "average",
        pull_batch: int = 32,
        prefetch_messages: int = 1000,
        prefetch_bytes: int = ...,
        max_reconsume_times: int | None = None,
        raise_errors: bool = False,
        duplicate_window: int = 0,
        duplicate_window_s: float = ...,
        drain_timeout: float | None = None,
        decode: Callable[[bytes], object] | None = None,
        on_assigned: QueueCallback | None = None,
        on_revoked: QueueCallback | None = None,
        on_lost: QueueCallback | None = None,
        callback_timeout: float = ...,
    ) -> Consumer:
        """A member of `group`, consuming `topic`: a name, several, or a mapping of names to filters. Iterate it with `for`.

        `filter`: "*", tags like "paid || refunded", or `trmq.Sql("cents > 1000")`.
        `orderly`: one message of a queue at a time, in order, under a broker lock; a failing message blocks its queue.
        `broadcasting`: every member gets every message, keeps its progress in a local file, and retries nothing.
        `from_where`: where a new group starts: "last", "first", or "timestamp" with `from_ms`. `max_reconsume_times`: redeliveries before a
        message becomes a dead letter (None: the group's setting; by default 16, if orderly unlimited). `raise_errors`: `with message`
        raises the exception again after the nack. `duplicate_window`: drop the copies of this many acknowledged messages, each for
        `duplicate_window_s` seconds. `decode(body)` makes each `message.value`; if it raises, the message becomes a dead letter with the
        reason. `prefetch_*`: cache limits per queue (1000, 100 MiB). The client's consumers also share a memory budget of 128 MiB, except
        those that give `prefetch_bytes` or raise `prefetch_messages`.

        Three callbacks get `(consumer, queues)`, one call at a time, each for up to `callback_timeout` seconds. `on_assigned`: this member
        has gained the queues, and may seek before their first message. If that fails five times, the consumer ends with the error.
        `on_revoked`: it still has them, but is giving them up. `on_lost`: it has lost them without notice.

        If the cluster is not up yet, this logs a warning and waits. Raises `ConfigError` or `RouteNotFound` before anything is consumed."""

    def serve(
        self,
        topic: Topics,
        handler: Callable[[Delivery], object],
        *,
        group: str,
        concurrency: int = 16,
        ordered_by: str | None = None,
        decode: Callable[[bytes], object] | None = None,
        **options: Unpack[ConsumerSettings],
    ) -> None:
        """Consume until cancelled or stopped: up to `concurrency` calls of `handler(message)` at a time; returning acks, raising nacks.

        `ordered_by="sharding_key"`: messages with the same sharding key are handled one after the other, in the order they arrive here.
        `options` as for `consumer`. `consumer_of(group)` gives the consumer, to pause it or to seek."""

    def consumer_of(self, group: str, *, timeout: float = 5.0) -> Consumer:
        """The open consumer of `group` in this client, such as the one behind `serve`. Raises `ConfigError` if none opens in time."""

    def simple_consumer(
        self,
        topic: Topics,
        *,
        group: str,
        filter: str = "*",
        invisible: float = 30.0,
        renew_for: float = 0.0,
        orderly: bool = False,
        from_where: FromWhere | str = ...,
        batch: int = 1,
        raise_errors: bool = False,
    ) -> SimpleConsumer:
        """A member of `group` that takes single messages from all queues, as workers take jobs. It needs brokers of RocketMQ 5.

        `invisible`: the seconds for which no other member gets a received message. Without an ack it then comes again. `orderly`: a queue
        gives nothing while one of its messages is invisible. `from_where`: where a new group starts, "last" or "first". `batch`: how many
        messages a loop fetches at once, up to 32; use more than 1 if a message takes only milliseconds. The other arguments are those of
        `consumer`.

        `renew_for`: for up to this many seconds, the consumer renews the invisible time of each received message until its ack or nack.
        So no other member gets a long job, and the job of a dead worker still comes again after `invisible`."""

    def lite_consumer(
        self,
        topic: str,
        lite_topics: Iterable[str] | str = ...,
        *,
        group: str,
        invisible: float = 30.0,
        renew_for: float = 0.0,
        raise_errors: bool = False,
    ) -> LiteConsumer:
        """A member of `group` that receives these lite topics of the parent `topic`, each in order. It needs brokers of RocketMQ 5.5.

        The group must have the attribute `lite.bind.topic`. With `lite.sub.wildcard` it receives all lite topics: then name none here.
        The other arguments are those of `simple_consumer`."""

    def reader(self, topic: str, *, group: str | None = None, filter: str = "*") -> Reader:
        """Read a topic's queues by offset, without joining a consumer group. `committed` and `commit` need a `group`."""

    def health(self, *, timeout: float = 0.8) -> Health:
        """Ask the name servers and the brokers in use, and look at the consumers. It takes at most `timeout` seconds.

        A fault is reported, and not raised. Like every call, this one raises `ConnectionLost` after the client has closed."""

    def stop(self) -> None:
        """Begin a graceful stop, and return at once. `connect(..., stop_on_sigterm=True)` calls this at SIGTERM.

        No consumer hands out another message: each loop over one ends, and each `serve` returns when its handlers have finished. Handlers
        that take longer than `drain_timeout` are cancelled. Producers stay open, so handlers can still send.
        """

    @property
    def stopping(self) -> bool:
        """Whether `stop` was called. A loop that only sends can end on this."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def close(self) -> None:
        """Finish what has begun, and close. A second call does nothing, and so does a call in a forked child."""

class Admin:
    """Queries and changes the cluster's topics, groups, brokers, messages and offsets. This is `client.admin`."""

    access: Access

    def cluster(self, *, own_addresses: bool = False, with_standbys: bool = False) -> list[BrokerInfo]:
        """All brokers, sorted by cluster, name and id.

        Behind the proxy, the addresses are its ports, and each leads to another broker after a failover. With `own_addresses`, they are
        those that the brokers have registered. This client's admin calls then reach exactly that broker, through the proxy.

        `with_standbys` adds the standbys, and the brokers that a forced switch has replaced. The proxy does not show them."""

    def generations(self) -> dict[str, int]:
        """For each broker group, the highest generation that an answering name server remembers. Each forced switch raises it."""

    def masters(self, cluster: str | None = None) -> list[BrokerInfo]:
        """Brokers with id 0. Raises `ConfigError` when there is none (of that cluster)."""

    def broker_runtime(self, address: str) -> dict[str, str]:
        """A broker's runtime statistics (rates, offsets, versions), as text by name."""

    def ha_status(self, address: str) -> HARuntimeInfo:
        """The replication status of a broker. A master reports its slaves; a slave reports its connection to the master."""

    def broker_config(self, address: str) -> dict[str, str]:
        """A broker's configuration, as text by key."""

    def change_role(self, address: str, role: str, broker_id: int = 0) -> None:
        """Make a running trmq broker a SYNC_MASTER, an ASYNC_MASTER, or a SLAVE with `broker_id`. Returns when it serves in that role."""

    def update_broker_config(self, address: str, values: Mapping[str, str]) -> None:
        """Change keys of a running broker, and with trmq's brokers of its whole group. Raises `RemoteRefused` if that is not allowed."""

    def topics(self) -> list[str]:
        """The names of all topics, sorted. System topics are included."""

    def route(self, topic: str) -> TopicRoute:
        """The route as it is now. Raises `RouteNotFound`."""

    def topic_stats(self, topic: str) -> list[QueueStats]:
        """Offsets of every queue. Warns once while a broker group of the topic is down. Raises `RouteNotFound`."""

    def create_topic(
        self,
        topic: str,
        *,
        queues: int | None = None,
        read_queues: int | None = None,
        perm: int | None = None,
        order: bool | None = None,
        cluster: str | None = None,
        broker: str | None = None,
        attributes: Mapping[str, str] | None = None,
        shrink: bool = False,
    ) -> None:
        """Create or change a topic on one `broker` (an address) or on every master. Wait until the route shows it, if it is writable.

        `queues` counts per broker. `perm`: 2 write, 4 read, 6 both. Without `shrink`, queues beyond that count stay readable if they hold
        messages, but get no new ones; too few `read_queues` then raise `ConfigError`. Each broker keeps its `queues`, `perm` and `order`
        unless you give them. A new topic has 8, 6 and False.

        Raises `ConnectionLost`, and changes nothing, while a broker group has no master. A call that changes nothing at the other
        groups, or that gives only the `queues` of a new topic, goes to those groups and logs a warning."""

    def hidden(self, topic: str, queues: int | None, *, cluster: str | None = None, broker: str | None = None) -> tuple[int, int]:
        """Returns the topic's largest queue count on one broker, and the number of messages beyond the first `queues` queues."""

    def delete_topic(self, topic: str, *, cluster: str | None = None) -> None:
        """Delete the topic with its messages on every master, then on every name server. One that is down causes only a warning.

        Raises `RouteNotFound` for an unknown topic, and `ConnectionLost` while one of its masters is down: that master would restore it.
        """

    def purge_topic(self, topic: str, *, cluster: str | None = None) -> int:
        """Hide all messages that the topic has now, for ever, and return their number. The topic and its groups stay. No disk is freed.

        Timers and open transactions arrive later. Raises `RouteNotFound`, `ConnectionLost` while one of the topic's masters is down, and
        `RemoteRefused` at Apache's broker."""

    def groups(self) -> dict[str, dict[str, Any]]:
        """Settings of every consumer group, by name."""

    def group(self, group: str) -> dict[str, Any] | None:
        """Settings of one consumer group, or None if no broker has it. Unlike `groups`, this needs a right only on that group."""

    def create_group(self, group: str, *, cluster: str | None = None, retry_delays: Sequence[float] | None = None, **settings: Any) -> None:
        """Create or change a group on every master. `settings` use the protocol's names (`retryMaxTimes=3`); other settings stay.

        `retry_delays`: the seconds before the first retry, the second, and so on. The last one repeats. Empty: the delay levels.
        Raises `ConfigError` for an unknown setting. While a broker group has no master, a call with new settings raises `ConnectionLost`
        and changes nothing. Any other goes to the other broker groups, and logs a warning."""

    def delete_group(self, group: str, *, clean_offsets: bool = True, cluster: str | None = None) -> None:
        """Delete a group on every master, with its offsets, retry and dead-letter topics. Raises `ConnectionLost` if a master is down.

        The dead letters stay, with a warning, if the user may not delete their topic.
        """

    def end_subscription(self, group: str, topic: str, *, cluster: str | None = None) -> bool:
        """Remove a group's offsets in one topic, so that the brokers no longer keep its messages for that group.

        Returns False if the group has not subscribed to the topic. Raises `RemoteRefused` while its consumers read the topic, and
        `ConnectionLost` while one of the topic's masters is down."""

    def members(self, group: str, *, brokers: Collection[BrokerInfo] = ...) -> list[dict[str, Any]]:
        """A group's consumers (clientId, clientAddr, language, version); [] when it is offline. `brokers`: see `progress`."""

    def running_info(self, group: str, client_id: str) -> dict[str, Any]:
        """The state that one consumer reports. A broker relays it."""

    def progress(self, group: str, topic: str | None = None, *, brokers: Collection[BrokerInfo] = ...) -> list[QueueProgress]:
        """Offsets and lag of every queue the group has consumed from, or of `topic`. Warns if an unknown name is why there is none.

        `brokers`: a result of `cluster`, to save requests when you ask about many groups. Only these are asked, and no name is checked.
        """

    def dead_letters(self, group: str, *, brokers: Collection[BrokerInfo] = ...) -> int:
        """The number of messages in the group's dead-letter topic. `brokers`: see `progress`."""

    def reset_offset(self, group: str, topic: str, *, to_ms: float, force: bool = True) -> dict[MessageQueue, int]:
        """Move the group to a time in every queue: ms since the epoch, -1 for the end, 0 for the beginning. Returns the new offsets.

        The broker notifies online consumers. The offsets of an offline group are stored directly. Without `force`, offsets only move back.
        Raises `ConnectionLost`, and moves nothing, while a master of the topic is down.
        """

    def clone_offsets(self, source_group: str, target_group: str, topic: str) -> dict[MessageQueue, int]:
        """Move the target group to the offsets that the source has in the topic, and return them. Its consumers may be online.

        A queue in which the source has no offset stays. Raises `ConfigError` if it has none at all, `RemoteRefused` if the target does not
        exist, and `ConnectionLost` while a master of the topic is down."""

    def limit_group(self, group: str, rate: int | None, *, cluster: str | None = None) -> list[str]:
        """Give the group at most `rate` messages a second at each broker group, and return their names. None removes the limit.

        Like the next methods, it raises `ConfigError` for an unknown name, and if a broker has no limits, as Apache's. It raises
        `ConnectionLost` or `RequestTimeout` if a broker group has no master that answers. The other broker groups have the change then."""

    def pause_group(self, group: str, *, seconds: float | None = None, cluster: str | None = None) -> None:
        """Give the group no messages for `seconds`, or until `resume_group`. The end is a time of this machine's clock."""

    def resume_group(self, group: str, *, cluster: str | None = None) -> None:
        """End the group's pause. Its rate limit stays."""

    def limit_topic(self, topic: str, rate: int | None, *, cluster: str | None = None) -> list[str]:
        """Let producers send `rate` messages a second to the topic at each of its broker groups, and return their names. None removes
        the limit."""

    def message_by_id(self, offset_message_id: str, *, listed_only: bool = False) -> Received:
        """Fetch a message, also if its broker has another address by now. Raises `MessageIllegal` for a bad id, `RemoteRefused` if it is
        deleted. `listed_only`: ask only the brokers of the cluster, and never another address that the id names."""

    def message_at(self, queue: MessageQueue, offset: int) -> Received:
        """The message at an offset of a queue. Raises `RouteNotFound`, `ConfigError` if the topic has no such queue, and `MessageIllegal`
        if the message has expired or is not there yet."""

    def resume_transaction(self, offset_message_id: str) -> None:
        """Let the broker ask again about a transaction that had too many checks. The id names its message in TRANS_CHECK_MAX_TIME_TOPIC.

        Raises `RemoteRefused` for any other message, and if the broker's key index shows that the transaction has committed since."""

    def dead_letters_of(
        self,
        group: str,
        *,
        ids: Collection[str] = ...,
        topic: str | None = None,
        since_ms: int = 0,
        until_ms: int = ...,
        offsets: Mapping[MessageQueue, range] | None = None,
    ) -> DeadLetters:
        """The group's dead letters, to iterate over and to resend. Reading them changes nothing.

        `ids`: only those with such a `message_id` or `offset_message_id`. `topic`: only those that came from this topic. `since_ms` and
        `until_ms`: only those that became dead letters in this time, both inclusive. `offsets`: read only these parts of these queues."""

    def messages_by_key(
        self, topic: str, key: str, *, max_count: int = 64, begin_ms: int = 0, end_ms: int = ..., waiting: bool = False
    ) -> list[Received]:
        """The messages that have this key, oldest first. The store times `begin_ms` and `end_ms` are inclusive.

        `waiting`: trmq's brokers add the pending timers and, for a Super user, the open transactions. Their `queue` is a system topic's.
        Raises `ConnectionLost` if no message was found while a master of the topic is down.
        """

    def message_by_unique_key(self, topic: str, unique_key: str, *, delayed: bool = True, waiting: bool = False) -> list[Received]:
        """The stored copies of a message, oldest first. A retry can store several copies; [] means that no try arrived.

        `delayed`: also find a message that is not due yet. With access control, that needs Get on the topic.
        `waiting`: as for `messages_by_key`.
        The key of a batch finds its first message; a batch is stored whole or not at all.
        Raises `ConnectionLost` if no copy was found while a master of the topic is down.
        """

    def message_trace(self, key: str, *, trace_topic: str = ...) -> list[TraceRecord]:
        """What clients with a message trace have reported about the messages with this id or key, oldest first.

        Raises `RouteNotFound` if the trace topic does not exist."""

class Access:
    """Manages the users of the brokers, and their permissions. This is `client.admin.access`.

    Each broker has its own users. A change goes to all brokers, or to those of `cluster`, and raises `RemoteRefused` if one refuses it.
    It raises `ConfigError` and changes nothing if a broker group has no master. Only `revoke`, `deny`, `delete_user`, `drop_old_password`
    and disabling a user take effect at the other groups first: repeat them when the group is back."""

    def create_user(self, name: str, password: str, *, is_super: bool = False, cluster: str | None = None) -> None:
        """Create a user. It may do nothing until `allow` says so, unless it is a Super user."""

    def update_user(
        self,
        name: str,
        *,
        password: str | None = None,
        is_super: bool | None = None,
        enabled: bool | None = None,
        cluster: str | None = None,
    ) -> None:
        """Change what is given, and keep the rest. A `password` ends all earlier ones at once."""

    def add_password(self, name: str, password: str, *, cluster: str | None = None) -> None:
        """Give the user a new password. The old one is accepted too, until `drop_old_password`.

        Raises `ConfigError` if a broker has ignored the new one, as Apache's does."""

    def drop_old_password(self, name: str, *, cluster: str | None = None) -> None:
        """End the overlap that `add_password` has begun."""

    def limit_user(self, name: str, rate: int | None, *, cluster: str | None = None) -> list[str]:
        """Let the user send `rate` messages a second at each broker group, and return their names. None removes the limit.

        Raises `ConfigError` if a broker has ignored the limit, as Apache's does."""

    def delete_user(self, name: str, *, cluster: str | None = None) -> None:
        """Delete a user with its policies."""

    def users(self, *, cluster: str | None = None) -> list[User]:
        """The users of all masters. A user appears twice if two broker groups disagree about it."""

    def allow(
        self, user: str, resource: str, *actions: str, source_ips: Sequence[str] = ..., default: bool = False, cluster: str | None = None
    ) -> None:
        """Allow `actions` on `resource`, such as `Topic:orders`, `Group:shop-*` or `Cluster:*`. This replaces the user's entry for that
        resource. `source_ips` limits the entry to addresses or networks."""

    def deny(
        self, user: str, resource: str, *actions: str, source_ips: Sequence[str] = ..., default: bool = False, cluster: str | None = None
    ) -> None:
        """Deny `actions` on `resource`, as an exception to an entry with a shorter prefix. The arguments are those of `allow`."""

    def revoke(self, user: str, resource: str | None = None, *, default: bool = False, cluster: str | None = None) -> None:
        """Remove the user's entry for `resource`, or all its entries."""

    def permissions(self, user: str | None = None, *, cluster: str | None = None) -> list[Permission]:
        """The policy entries of one user or of all, at all masters."""

class Delivery(Received, Generic[V]):
    """A message to be acked or nacked exactly once; later decisions change nothing."""

    served_by: str
    value: V

    def ack(self) -> None:
        """Mark the message as done, so that the group's offset can move past it."""

    def nack(self, *, delay_level: int = 0, reason: str = "") -> None:
        """Have the message delivered again later. `delay_level`: 1..18 sets the delay, 0 grows it with each try, -1 makes a dead letter.

        If the message becomes a dead letter now, that carries `reason`.
        """

    def put_back(self) -> None:
        """Return the message without counting a try. This consumer delivers it next, or the queue's next owner if this one closes."""

    def __enter__(self) -> Self: ...
    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> bool: ...

class Producer:
    """Made by `Client.producer`. Any number of tasks may use it; they share one connection per broker."""

    @property
    def group(self) -> str:
        """The producer group's name."""

    def prepare(self, topic: str, body: Body, **options: Unpack[MessageOptions]) -> Message:
        """A checked message whose `unique_key` is known before it is sent; pass it to `send`. Nothing is sent.

        Raises `MessageIllegal` naming what is wrong.
        """

    def send(
        self,
        topic: str | Message,
        body: Body = b"",
        *,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        timeout: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> SendResult:
        """Send one message and wait for the broker's answer. `options`: see `MessageOptions`.

        `queue` or `selector(queues, message)` chooses the queue. A `sharding_key` always chooses the same queue, until the number of queues
        changes. `timeout`: seconds for all tries. About a thousand sends are in flight to one broker; the others wait in line, and that
        wait does not count. Use `trio.fail_after` to limit the wait too.

        Raises `MessageIllegal` (nothing was sent), `RouteNotFound`, or `SendFailed` with `unknown` and `unique_key`."""

    def enqueue(
        self, topic: str | Message, body: Body = b"", *, queue: MessageQueue | None = None, **options: Unpack[MessageOptions]
    ) -> PendingSend:
        """Put a message into the buffer, and return without waiting for the broker. It waits only while the buffer is full.

        Buffered messages are sent in batches, in order per sharding key. The handle gives the result. `flush` raises every failure, and
        the closing producer raises those that no handle has raised. A cancelled call may have enqueued its message.

        Raises `MessageIllegal`. If `buffer_messages` such failures have piled up, it raises them once, and enqueues nothing."""

    def flush(self) -> None:
        """Send the buffered messages now, and wait until each is stored or has failed. Later messages are not waited for.

        Raises an `ExceptionGroup` if any message that this producer has ever enqueued has failed. So each later `flush` raises too. In
        a producer that is shared or lives long, wait with `PendingSend.result` instead.
        """

    def send_oneway(
        self,
        topic: str | Message,
        body: Body = b"",
        *,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        **options: Unpack[MessageOptions],
    ) -> None:
        """Send one message without waiting for an answer. It may be lost without an error."""

    def send_many(self, topic: str, bodies: Iterable[Body | Message], *, timeout: float | None = None) -> list[SendResult]:
        """Send each body as its own message, many at a time. Returns the results in the order of `bodies`.

        `bodies` may be a generator; only a few hundred messages are in memory at once. `timeout` is for each send. Messages with the same
        sharding key are sent one after the other. A failed send does not stop the others. If `bodies` raises, the started sends finish. At
        the end, an `ExceptionGroup` of all failures is raised. Each `SendFailed` has the `unique_key` of its message."""

    def send_batch(
        self,
        topic: str,
        bodies: Iterable[Body | Message],
        *,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        timeout: float | None = None,
    ) -> SendResult:
        """Store several messages of one topic at consecutive offsets of one queue, with one request. All are stored, or none.

        Give bodies, or prepared messages (for tags, keys, properties) without a delay. `max_message_size` limits the whole batch. It may
        have only one sharding key, unless you choose the queue. With a broker's window, a failover can leave a gap between the offsets."""

    def transaction(
        self,
        topic: str | Message,
        body: Body = b"",
        *,
        check_after: int | None = None,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        timeout: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> Transaction:
        """Send a message that consumers get only if the block's work succeeds. The producer needs a `checker`.

        The block begins when the broker has stored the message, and its end commits. After an exception, a cancellation or a crash, the
        work may be done or not. So the broker asks the checker: first after its transactionTimeOut, or after a longer
        `check_after` (seconds). A delay begins at the commit. Raises the errors of `send`; then the block has not run."""

    def queues(self, topic: str) -> tuple[MessageQueue, ...]:
        """The queues a send may choose from now. Raises `RouteNotFound`."""

    def request(
        sender,
        topic: str,
        body: Body,
        *,
        timeout: float = 3.0,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        **options: Unpack[MessageOptions],
    ) -> Received:
        """Send a message and return a consumer's first reply. `timeout` is for the whole call, in seconds.

        Raises `RequestTimeout`, or the errors of `send`.
        """

    def reply(sender, request: Received, body: Body, *, properties: Mapping[str, str] | None = None, timeout: float | None = None) -> bool:
        """Answer a message that was sent with `request`. Returns False if the requester is no longer connected."""

    def recall(sender, sent: SendResult | str, *, timeout: float | None = None) -> str:
        """Cancel a timer message, and return its `message_id`. `sent` is the result of the send, or its `recall_handle`.

        A second recall does no harm. Raises `RemoteRefused` with code 604 if the message is due within a second, or was delivered."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def close(self) -> None:
        """Finish what has begun, and close. A second call does nothing, and so does a call in a forked child."""

class Topic(Generic[T]):
    """Made by `Client.topic`. It needs no closing, and any number of tasks may use it."""

    @property
    def name(self) -> str:
        """The topic's name."""

    def encode(self, value: T) -> bytes:
        """The body for this value. Raises `MessageIllegal`, which names the field, if the value does not fit the type."""

    def decode(self, body: bytes) -> T:
        """The value in a body, for messages from a reader. Raises `MessageIllegal`, which names the field, if the body does not fit."""

    def prepare(self, value: T, **options: Unpack[MessageOptions]) -> Message:
        """A checked message for any producer of your own: `producer.send(orders.prepare(order))`. Nothing is sent."""

    def send(self, value: T, *, timeout: float | None = None, **options: Unpack[MessageOptions]) -> SendResult:
        """Like `Producer.send`, with a producer that has the default settings and closes with the client.

        Raises `MessageIllegal` before anything is sent if the value does not fit the type.
        """

    def consumer(self, *, group: str, **options: Unpack[ConsumerSettings]) -> Consumer[T]:
        """Like `Client.consumer`. Each message has its `value`. A message that does not fit becomes a dead letter with the reason."""

    def serve(
        self,
        handler: Callable[[Delivery[T]], object],
        *,
        group: str,
        concurrency: int = 16,
        ordered_by: str | None = None,
        **options: Unpack[ConsumerSettings],
    ) -> None:
        """Like `Client.serve`. The handler gets only messages that fit, each with its `value`."""

class Consumer(Generic[V]):
    """A member of a consumer group, made by `Client.consumer`. Iterate it from one task or from several; each message goes to one of them.

    It connects a consumer's parts: the pullers, the assignment, and the acks and nacks of its messages all call it.
    """

    group: str
    acked_count: int
    nacked_count: int

    def stop(self) -> None:
        """Deliver no more messages: every `for` over this consumer ends."""

    def __iter__(self) -> Self: ...
    def __next__(self) -> Delivery[V]: ...
    def receive(self, timeout: float | None = None) -> Delivery[V] | None:
        """The next message, or None if none comes within `timeout` seconds. After `Client.stop` it is None, also without a timeout.

        Raises `ConnectionLost` if the consumer is closed."""

    def receive_many(self, max_messages: int = 32, *, timeout: float | None = None) -> list[Delivery[V]]:
        """Wait for a message as `receive` does, and add those that are cached already. [] if none comes in time.

        Ack or nack each one: only the nacked ones come again. An orderly consumer gives at most one message of each queue."""

    @property
    def queues(self) -> tuple[MessageQueue, ...]:
        """The queues this member holds now (its retry queues included)."""

    def assigned(self) -> None:
        """Wait until the first allocation is done."""

    def pause(self, *queues: MessageQueue) -> None:
        """Hand out no more messages of these queues. Without queues: none at all, also no retries and none of queues that come later.

        Messages in work go on. The member stays in its group, keeps its locks and commits. A pause belongs to this consumer: it holds again
        when a queue comes back, and another member that gets the queue consumes it."""

    def resume(self, *queues: MessageQueue) -> None:
        """End the pause of these queues. Without queues: end every pause."""

    def paused(self) -> frozenset[MessageQueue]:
        """The paused ones of the queues that this member has now."""

    def wait_idle(self, *queues: MessageQueue) -> None:
        """Wait until each message that was handed out from these queues is acked, nacked or put back. Use it in `on_revoked`, or after
        `pause`. A queue that this member does not have counts as idle. A handler that calls it for its own queue waits for ever.

        It also returns when the consumer's block has ended. After such a call, `position` is the offset of the first unfinished message."""

    def position(self, queue: MessageQueue) -> int:
        """The offset at which the consumer goes on in this queue: that of the next message that it hands out, or a lower one if a filter
        leaves messages out. Raises `ConfigError` if this member does not have the queue now."""

    def committed(self, queue: MessageQueue) -> int | None:
        """The group's stored offset in any queue of its topics, or None. It follows the finished messages within 5 s."""

    def lag(self, *queues: MessageQueue) -> dict[MessageQueue, int]:
        """For each queue, the number of messages from the first unfinished one to the end. The brokers are asked for the ends.

        `mq.admin.progress` shows the whole group. Raises `ConnectionLost` or `RequestTimeout` if no broker of a queue answers.
        """

    def seek(self, queue: MessageQueue, offset: int) -> None:
        """Go on at `offset`, and commit that for the group. A seek forward skips the messages from `position` up to `offset`.

        Handlers that are at work go on, and a handler may seek. A message in work before `offset` still has to be finished, and the
        committed offset waits for it. One at `offset` or later comes again, whatever its handler decides.

        Raises `ConfigError` if this member does not have the queue, or if `offset` is beyond its end. Raises `ConnectionLost` if the master
        is missing, or does not store the offset. After an error or a cancellation, the queue goes on with its unfinished messages."""

    def seek_to_beginning(self, *queues: MessageQueue) -> None:
        """`seek` to the oldest message that each queue still has."""

    def seek_to_end(self, *queues: MessageQueue) -> None:
        """`seek` past the messages that are stored now. Retries of earlier failures still come."""

    def seek_to_time(self, ms: float, *queues: MessageQueue) -> None:
        """`seek` to the first message that was stored at `ms` (since the epoch) or later."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def close(self) -> None:
        """Finish what has begun, and close. A second call does nothing, and so does a call in a forked child."""

class SimpleConsumer:
    """Opened by `Client.simple_consumer`. Iterate it like a `Consumer`, or call `receive` and `ack`.

    `message.ack()`, `nack()` and `with message` only record the decision, and it is sent in the background. `consumer.ack(message)`
    waits for the broker. A message without a decision comes again after its invisible time."""

    def receive(self, max_messages: int = 1, *, timeout: float | None = None) -> list[Delivery]:
        """Wait for 1 to `max_messages` (at most 32) messages. The list is empty after `timeout` seconds, and after `stop`.

        `timeout=0` asks the brokers once for the messages that they have now, and waits at most a second for their answers.

        Raises `RemoteRefused` if a broker cannot serve this consumer, and `ConnectionLost` if the consumer is closed.
        """

    def ack(self, /, *messages: Delivery, timeout: float = 10.0) -> None:
        """Acknowledge messages, and wait until their brokers have stored that.

        Raises `RemoteRefused` (code 208) if a message was delivered again meanwhile. Apache's broker does not report that. After
        `ConnectionLost` or `RequestTimeout` the call may be repeated.
        """

    def change_invisible_time(self, message: Delivery, /, seconds: float, *, timeout: float = 10.0) -> None:
        """Keep the message invisible for `seconds` from now: to work longer on it, or to have it come again then. Raises like `ack`.

        This ends the message's renewal by `renew_for`.
        """

    def stop(self) -> None:
        """Hand out no more messages. Each loop over this consumer ends."""

    def __iter__(self) -> Self: ...
    def __next__(self) -> Delivery: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def close(self) -> None:
        """Finish what has begun, and close. A second call does nothing, and so does a call in a forked child."""

class LiteConsumer:
    """Opened by `Client.lite_consumer`. It has the methods of a `SimpleConsumer`. A message's `offset` counts within its `lite_topic`."""

    @property
    def lite_topics(self) -> tuple[str, ...]:
        """The present subscriptions. In an exclusive group, one ends when another consumer subscribes to its lite topic."""

    def subscribe(self, /, *lite_topics: str, from_where: Literal["first", "last"] | int | None = None) -> None:
        """Receive these lite topics too. They need not exist yet.

        The group goes on where it was, and begins a new lite topic at its first message. `from_where` moves the group instead: to the
        first message, behind the last one, or to an offset. Raises `RemoteRefused`; with `from_where` also if a broker does not answer.
        """

    def unsubscribe(self, /, *lite_topics: str) -> None:
        """Receive no more of these lite topics. Messages that were popped already may still come."""

    def receive(self, max_messages: int = 1, *, timeout: float | None = None) -> list[Delivery]:
        """Wait for 1 to `max_messages` (at most 32) messages. The list is empty after `timeout` seconds, and after `stop`.

        `timeout=0` asks the brokers once for the messages that they have now, and waits at most a second for their answers.

        Raises `RemoteRefused` if a broker cannot serve this consumer, and `ConnectionLost` if the consumer is closed.
        """

    def ack(self, /, *messages: Delivery, timeout: float = 10.0) -> None:
        """Acknowledge messages, and wait until their brokers have stored that.

        Raises `RemoteRefused` (code 208) if a message was delivered again meanwhile. Apache's broker does not report that. After
        `ConnectionLost` or `RequestTimeout` the call may be repeated.
        """

    def change_invisible_time(self, message: Delivery, /, seconds: float, *, timeout: float = 10.0) -> None:
        """Keep the message invisible for `seconds` from now: to work longer on it, or to have it come again then. Raises like `ack`.

        This ends the message's renewal by `renew_for`.
        """

    def stop(self) -> None:
        """Hand out no more messages. Each loop over this consumer ends."""

    def __iter__(self) -> Self: ...
    def __next__(self) -> Delivery: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def close(self) -> None:
        """Finish what has begun, and close. A second call does nothing, and so does a call in a forked child."""

class Reader:
    """Made by `Client.reader`. Starts at the beginning of every queue. For one task at a time."""

    @property
    def topic(self) -> str:
        """The topic's name."""

    def refresh(self) -> None:
        """Add the topic's new queues. The other queues keep their positions."""

    def queues(self) -> tuple[MessageQueue, ...]:
        """The topic's readable queues, as far as this reader knows them."""

    def position(self, queue: MessageQueue) -> int:
        """The offset of the next message `getmany` returns of this queue."""

    def seek(self, queue: MessageQueue, offset: int) -> None:
        """Go to `offset`. Below the queue's start, reading begins at the first message. Beyond the end, the broker moves it to the end.
        After a loss or the topic's deletion, trmq's broker moves it back to that event instead, so that nothing is skipped."""

    def seek_to_beginning(self, *queues: MessageQueue) -> None:
        """Go to the oldest message of these queues, or of all."""

    def seek_to_end(self, *queues: MessageQueue) -> None:
        """Go past the newest message of these queues, or of all."""

    def seek_to_time(self, ms: float, *queues: MessageQueue) -> None:
        """Go to the first message stored at or after `ms` (since the epoch) in each queue."""

    def seek_to_committed(self) -> None:
        """Go to the group's committed offsets. A queue without one keeps its position."""

    def min_offset(self, queue: MessageQueue) -> int:
        """The offset of the oldest message that the queue still has."""

    def max_offset(self, queue: MessageQueue) -> int:
        """Exclusive: the offset the next stored message gets."""

    def offset_at(self, queue: MessageQueue, ms: float) -> int:
        """The offset of the first message stored at or after `ms` (since the epoch)."""

    def committed(self, queue: MessageQueue) -> int | None:
        """The offset that the reader's group has committed, or None."""

    def commit(self, offsets: Mapping[MessageQueue, int] | None = None) -> None:
        """Store these offsets, or all positions, for the reader's group. A failure at one broker does not stop the others.

        Raises `RemoteRefused` if a broker doesn't know the group, `ConnectionLost` or `RequestTimeout` if it doesn't answer."""

    def getmany(self, max_records: int = 32, *, timeout: float = 0.0, queues: Iterable[MessageQueue] = ...) -> list[Received]:
        """Return up to `max_records` messages, and move the positions past them. Waits up to `timeout` seconds, then returns [].

        The messages of one queue are in order, and the queues take turns. New queues are read from their beginning. A broker that refuses
        or does not answer is skipped while others have messages. Otherwise its `RemoteRefused`, `ConnectionLost` or `RequestTimeout` is
        raised, after at most 3 s or `timeout`.
        """

    def put_back(self, messages: Sequence[Received]) -> None:
        """Move the positions back before these messages of the last `getmany`, so that they are read again."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def close(self) -> None:
        """Finish what has begun, and close. A second call does nothing, and so does a call in a forked child."""

class DeadLetters:
    """The dead letters that a group had at the first step of the iteration: broker by broker, oldest first. See `Admin.dead_letters_of`.

    Damaged records are passed over. The iteration then ends with `CorruptRecord`, after all other dead letters."""

    def __iter__(self) -> Self: ...
    def __next__(self) -> DeadLetter: ...
    def resend(self, letter: DeadLetter, *, to_origin: bool = False, again: bool = False, dry_run: bool = False) -> Resent:
        """Have the group get the message again, with all its retries. A failure is returned, not raised.

        `to_origin`: send it to its original topic, where every group gets it. `again`: send it even if it was resent before. `dry_run`:
        make all checks, and send nothing.
        """

    def resend_many(
        self, letters: Sequence[DeadLetter], *, to_origin: bool = False, again: bool = False, dry_run: bool = False
    ) -> list[Resent]:
        """Do what `resend` does for each of these, and return the results in their order. This is much faster than one call for each.

        Up to 48 are resent at once, so their copies can change places. With `to_origin`, those of one sharding key keep their order.
        """

class PendingSend:
    """The handle of a message that `Producer.enqueue` has put into the buffer."""

    @property
    def unique_key(self) -> str:
        """The message's UNIQ_KEY. A `SendFailed` from `flush` names the same key."""

    @property
    def done(self) -> bool:
        """Whether the message is stored or has failed."""

    def result(self) -> SendResult:
        """Wait for the broker's answer. Raises like `Producer.send`; the closing producer then does not raise that failure again.

        A cancellation ends only this wait. The message is still sent.
        """

class Transaction:
    """Made by `Producer.transaction`. The broker has the message, but consumers do not get it before the commit."""

    @property
    def message_id(self) -> str:
        """The message's UNIQ_KEY. Save it with your own work, so that the checker can find the outcome."""

    @property
    def result(self) -> SendResult:
        """The broker's answer to the half message. Its offsets are not those that consumers will see."""

    def commit(self) -> bool:
        """Let consumers have the message. False: the broker has not confirmed that, and will ask the checker if it must.

        Raises `RemoteRefused` if the broker has rolled the transaction back or has given up on it.
        """

    def rollback(self) -> bool:
        """Drop the message. Returns and raises like `commit`."""

    def leave_open(self) -> None:
        """The end of the block will not commit. The broker asks the checker later."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def close(self) -> None:
        """Finish what has begun, and close. A second call does nothing, and so does a call in a forked child."""
