"""The messages of `apache.rocketmq.v2`, with the fields and values that trmq uses. Other fields pass unread.

Source: ref:grpc#1 to #6.
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum

from .descriptors import Int64, Proto, field, message

SERVICE = "/apache.rocketmq.v2.MessagingService/"


class Code(IntEnum):
    OK = 20000
    MULTIPLE_RESULTS = 30000
    BAD_REQUEST = 40000
    ILLEGAL_ACCESS_POINT = 40001
    ILLEGAL_TOPIC = 40002
    ILLEGAL_CONSUMER_GROUP = 40003
    ILLEGAL_MESSAGE_TAG = 40004
    ILLEGAL_MESSAGE_KEY = 40005
    ILLEGAL_MESSAGE_GROUP = 40006
    ILLEGAL_MESSAGE_PROPERTY_KEY = 40007
    INVALID_TRANSACTION_ID = 40008
    ILLEGAL_MESSAGE_ID = 40009
    ILLEGAL_FILTER_EXPRESSION = 40010
    ILLEGAL_INVISIBLE_TIME = 40011
    ILLEGAL_DELIVERY_TIME = 40012
    INVALID_RECEIPT_HANDLE = 40013
    MESSAGE_PROPERTY_CONFLICT_WITH_TYPE = 40014
    MESSAGE_CORRUPTED = 40016
    CLIENT_ID_REQUIRED = 40017
    ILLEGAL_LITE_TOPIC = 40020
    UNAUTHORIZED = 40100
    FORBIDDEN = 40300
    MESSAGE_NOT_FOUND = 40401
    TOPIC_NOT_FOUND = 40402
    CONSUMER_GROUP_NOT_FOUND = 40403
    MESSAGE_BODY_TOO_LARGE = 41301
    MESSAGE_BODY_EMPTY = 41302
    TOO_MANY_REQUESTS = 42900
    LITE_SUBSCRIPTION_QUOTA_EXCEEDED = 42902
    MESSAGE_PROPERTIES_TOO_LARGE = 43101
    INTERNAL_SERVER_ERROR = 50001
    HA_NOT_AVAILABLE = 50002
    NOT_IMPLEMENTED = 50100
    PROXY_TIMEOUT = 50400
    MASTER_PERSISTENCE_TIMEOUT = 50401
    SLAVE_PERSISTENCE_TIMEOUT = 50402
    FAILED_TO_CONSUME_MESSAGE = 60000


class MessageType(IntEnum):
    NORMAL = 1
    FIFO = 2
    DELAY = 3
    TRANSACTION = 4
    LITE = 5
    PRIORITY = 6


class Permission(IntEnum):
    NONE = 1
    READ = 2
    WRITE = 3
    READ_WRITE = 4


class AddressScheme(IntEnum):
    IPv4 = 1
    IPv6 = 2
    DOMAIN_NAME = 3


class FilterType(IntEnum):
    TAG = 1
    SQL = 2


class Encoding(IntEnum):
    IDENTITY = 1
    GZIP = 2


class DigestType(IntEnum):
    MD5 = 2


class TransactionResolution(IntEnum):
    COMMIT = 1
    ROLLBACK = 2


class TransactionSource(IntEnum):
    SOURCE_SERVER_CHECK = 2


class LiteSubscriptionAction(IntEnum):
    PARTIAL_ADD = 0
    PARTIAL_REMOVE = 1
    COMPLETE_ADD = 2
    COMPLETE_REMOVE = 3


class ClientType(IntEnum):
    PUSH_CONSUMER = 2
    LITE_PUSH_CONSUMER = 5


# --- parts


@message
class Time(Proto):
    """A Timestamp or a Duration."""

    seconds: Int64 = field(1)
    nanos: int = field(2)


def ms_of(time: Time) -> int:
    return time.seconds * 1000 + time.nanos // 1_000_000


def time_of(ms: int) -> Time:
    return Time(seconds=ms // 1000, nanos=ms % 1000 * 1_000_000)


@message
class Status(Proto):
    code: int = field(1)
    message: str = field(2)


@message
class Resource(Proto):
    resource_namespace: str = field(1)
    name: str = field(2)


@message
class Address(Proto):
    host: str = field(1)
    port: int = field(2)


@message
class Endpoints(Proto):
    scheme: int = field(1)
    addresses: Sequence[Address] = field(2)


@message
class Broker(Proto):
    name: str = field(1)
    id: int = field(2)
    endpoints: Endpoints = field(3)


@message
class MessageQueue(Proto):
    topic: Resource = field(1)
    id: int = field(2)
    permission: int = field(3)
    broker: Broker = field(4)
    accept_message_types: Sequence[int] = field(5)


@message
class FilterExpression(Proto):
    type: int = field(1)
    expression: str = field(2)


@message
class Digest(Proto):
    type: int = field(1)
    checksum: str = field(2)


@message
class DeadLetterQueue(Proto):
    topic: str = field(1)
    message_id: str = field(2)


@message
class SystemProperties(Proto):
    tag: str = field(1)
    keys: Sequence[str] = field(2)
    message_id: str = field(3)
    body_digest: Digest = field(4)
    body_encoding: int = field(5)
    message_type: int = field(6)
    born_timestamp: Time = field(7)
    born_host: str = field(8)
    store_timestamp: Time = field(9)
    store_host: str = field(10)
    delivery_timestamp: Time = field(11)
    receipt_handle: str = field(12)
    queue_id: int = field(13)
    queue_offset: Int64 = field(14)
    delivery_attempt: int = field(16)
    message_group: str = field(17)
    trace_context: str = field(18)
    orphaned_transaction_recovery_duration: Time = field(19)
    dead_letter_queue: DeadLetterQueue = field(20)
    lite_topic: str = field(21)
    priority: int = field(22)


@message
class Message(Proto):
    topic: Resource = field(1)
    user_properties: Mapping[str, str] = field(2)
    system_properties: SystemProperties = field(3)
    body: bytes = field(4)


@message
class Response(Proto):
    """Every response begins so, and some have nothing more."""

    status: Status = field(1)


# --- routes


@message
class QueryRouteRequest(Proto):
    topic: Resource = field(1)
    endpoints: Endpoints = field(2)


@message
class QueryRouteResponse(Proto):
    status: Status = field(1)
    message_queues: Sequence[MessageQueue] = field(2)


@message
class QueryAssignmentRequest(Proto):
    topic: Resource = field(1)
    group: Resource = field(2)
    endpoints: Endpoints = field(3)


@message
class Assignment(Proto):
    message_queue: MessageQueue = field(1)


@message
class QueryAssignmentResponse(Proto):
    status: Status = field(1)
    assignments: Sequence[Assignment] = field(2)


# --- producers


@message
class SendMessageRequest(Proto):
    messages: Sequence[Message] = field(1)


@message
class SendResultEntry(Proto):
    status: Status = field(1)
    message_id: str = field(2)
    transaction_id: str = field(3)
    offset: Int64 = field(4)
    recall_handle: str = field(5)


@message
class SendMessageResponse(Proto):
    status: Status = field(1)
    entries: Sequence[SendResultEntry] = field(2)


@message
class EndTransactionRequest(Proto):
    topic: Resource = field(1)
    message_id: str = field(2)
    transaction_id: str = field(3)
    resolution: int = field(4)
    source: int = field(5)


@message
class RecallMessageRequest(Proto):
    topic: Resource = field(1)
    recall_handle: str = field(2)


@message
class RecallMessageResponse(Proto):
    status: Status = field(1)
    message_id: str = field(2)


# --- consumers


@message
class ReceiveMessageRequest(Proto):
    group: Resource = field(1)
    message_queue: MessageQueue = field(2)
    filter_expression: FilterExpression = field(3)
    batch_size: int = field(4)
    invisible_duration: Time = field(5)
    auto_renew: bool = field(6)
    long_polling_timeout: Time = field(7)
    attempt_id: str = field(8)


@message
class ReceiveMessageResponse(Proto):
    status: Status = field(1)
    message: Message = field(2)
    delivery_timestamp: Time = field(3)


@message
class AckMessageEntry(Proto):
    message_id: str = field(1)
    receipt_handle: str = field(2)


@message
class AckMessageRequest(Proto):
    group: Resource = field(1)
    topic: Resource = field(2)
    entries: Sequence[AckMessageEntry] = field(3)


@message
class AckMessageResultEntry(Proto):
    message_id: str = field(1)
    receipt_handle: str = field(2)
    status: Status = field(3)


@message
class AckMessageResponse(Proto):
    status: Status = field(1)
    entries: Sequence[AckMessageResultEntry] = field(2)


@message
class ChangeInvisibleDurationRequest(Proto):
    group: Resource = field(1)
    topic: Resource = field(2)
    receipt_handle: str = field(3)
    invisible_duration: Time = field(4)
    suspend: bool = field(7)


@message
class ChangeInvisibleDurationResponse(Proto):
    status: Status = field(1)
    receipt_handle: str = field(2)


@message
class ForwardMessageToDeadLetterQueueRequest(Proto):
    group: Resource = field(1)
    topic: Resource = field(2)
    receipt_handle: str = field(3)
    message_id: str = field(4)


@message
class OffsetOption(Proto):
    policy: int = field(1)
    offset: Int64 = field(2)
    tail_n: Int64 = field(3)
    timestamp: Int64 = field(4)


@message
class SyncLiteSubscriptionRequest(Proto):
    action: int = field(1)
    topic: Resource = field(2)
    group: Resource = field(3)
    lite_topic_set: Sequence[str] = field(4)
    offset_option: OffsetOption = field(6)


# --- sessions


@message
class GroupRequest(Proto):
    """Of Heartbeat and NotifyClientTermination."""

    group: Resource = field(1)


@message
class ExponentialBackoff(Proto):
    initial: Time = field(1)
    max: Time = field(2)
    multiplier: float = field(3)


@message
class CustomizedBackoff(Proto):
    next: Sequence[Time] = field(1)


@message
class RetryPolicy(Proto):
    max_attempts: int = field(1)
    exponential_backoff: ExponentialBackoff = field(2)
    customized_backoff: CustomizedBackoff = field(3)


@message
class Publishing(Proto):
    topics: Sequence[Resource] = field(1)
    max_body_size: int = field(2)
    validate_message_type: bool = field(3)


@message
class SubscriptionEntry(Proto):
    topic: Resource = field(1)
    expression: FilterExpression = field(2)


@message
class Subscription(Proto):
    group: Resource = field(1)
    subscriptions: Sequence[SubscriptionEntry] = field(2)
    fifo: bool = field(3)
    receive_batch_size: int = field(4)
    long_polling_timeout: Time = field(5)
    lite_subscription_quota: int = field(6)
    max_lite_topic_size: int = field(7)


@message
class Metric(Proto):
    on: bool = field(1)


@message
class Settings(Proto):
    client_type: int = field(1)
    backoff_policy: RetryPolicy = field(3)
    request_timeout: Time = field(4)
    publishing: Publishing = field(5)
    subscription: Subscription = field(6)
    metric: Metric = field(8)


@message
class RecoverOrphanedTransactionCommand(Proto):
    message: Message = field(1)
    transaction_id: str = field(2)


@message
class NotifyUnsubscribeLiteCommand(Proto):
    lite_topic: str = field(1)


@message
class Nonce(Proto):
    """A PrintThreadStackTraceCommand or a VerifyMessageResult."""

    nonce: str = field(1)


@message
class ThreadStackTrace(Proto):
    nonce: str = field(1)
    thread_stack_trace: str = field(2)


@message
class VerifyMessageCommand(Proto):
    nonce: str = field(1)
    message: Message = field(2)


@message
class TelemetryCommand(Proto):
    status: Status = field(1)
    settings: Settings = field(2)
    thread_stack_trace: ThreadStackTrace = field(3)
    verify_message_result: Nonce = field(4)
    recover_orphaned_transaction_command: RecoverOrphanedTransactionCommand = field(5)
    print_thread_stack_trace_command: Nonce = field(6)
    verify_message_command: VerifyMessageCommand = field(7)
    notify_unsubscribe_lite_command: NotifyUnsubscribeLiteCommand = field(9)
