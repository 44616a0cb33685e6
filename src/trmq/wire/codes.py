"""Numbers of the remoting protocol: request codes, response codes, languages, versions.

Source: ref:protocol#5, #9, #11;
`RequestCode`, `ResponseCode`, `RemotingSysResponseCode`, `LanguageCode`, `MQVersion` of 5.4.0.
"""

from __future__ import annotations

from enum import IntEnum

VERSION = 515
"""MQVersion ordinal of V5_5_1: goes into every answer, since clients read the broker's abilities from it (ref:protocol#T3)."""

VERSION_REGISTER_BODY = 37
"""From this version on, REGISTER_BROKER carries a RegisterBrokerBody (V3_0_11)."""
VERSION_MAX_RECONSUME_TIMES = 121
"""From this version on, a consumer's own maxReconsumeTimes is honoured (V3_4_9)."""
VERSION_STANDARD_JSON = 401
"""From this version on, a client reads routes with quoted integer keys (V4_9_4); older ones need them bare."""
VERSION_TOPIC_QUEUE_MAPPING = 413
"""From this version on, a compressed registration ends with a queue-mapping part (V5_0_0)."""
VERSION_5 = 413
"""From this version on, a broker has timers and pop (V5_0_0)."""
VERSION_RESET_IN_BROKER = 433
"""From this version on, a broker has the key useServerSideResetOffset (V5_1_0)."""
VERSION_RESET_IN_BROKER_BY_DEFAULT = 453
"""From this version on, that key is true by default (V5_2_0)."""
VERSION_RESET_SAVES_NEW_GROUP = 477
"""From this version on, a reset in the broker also saves the offsets of a group that has none in the topic (V5_3_2)."""
VERSION_PRIORITIES = 493
"""From this version on, a broker has priority topics, and the first attribute of a consumer group (V5_4_0)."""
VERSION_LITE = 513
"""From this version on, a broker has lite topics (V5_5_0)."""

JSON = 0
ROCKETMQ = 1
"""Serialize types of a header, the first byte after a frame's length."""

FLAG_RESPONSE = 1
FLAG_ONEWAY = 2

LANGUAGES: dict[str, int] = {
    "JAVA": 0,
    "CPP": 1,
    "DOTNET": 2,
    "PYTHON": 3,
    "DELPHI": 4,
    "ERLANG": 5,
    "RUBY": 6,
    "OTHER": 7,
    "HTTP": 8,
    "GO": 9,
    "PHP": 10,
    "OMS": 11,
    "RUST": 12,
    "NODE_JS": 13,
}


class RequestCode(IntEnum):
    """The type of a request. Codes above 32767 do not fit a binary header (ref:protocol#T9)."""

    SEND_MESSAGE = 10
    PULL_MESSAGE = 11
    QUERY_MESSAGE = 12
    QUERY_BROKER_OFFSET = 13
    QUERY_CONSUMER_OFFSET = 14
    UPDATE_CONSUMER_OFFSET = 15
    UPDATE_AND_CREATE_TOPIC = 17
    UPDATE_AND_CREATE_TOPIC_LIST = 18
    GET_ALL_TOPIC_CONFIG = 21
    GET_TOPIC_CONFIG_LIST = 22
    GET_TOPIC_NAME_LIST = 23
    UPDATE_BROKER_CONFIG = 25
    GET_BROKER_CONFIG = 26
    TRIGGER_DELETE_FILES = 27
    GET_BROKER_RUNTIME_INFO = 28
    SEARCH_OFFSET_BY_TIMESTAMP = 29
    GET_MAX_OFFSET = 30
    GET_MIN_OFFSET = 31
    GET_EARLIEST_MSG_STORETIME = 32
    VIEW_MESSAGE_BY_ID = 33
    HEART_BEAT = 34
    UNREGISTER_CLIENT = 35
    CONSUMER_SEND_MSG_BACK = 36
    END_TRANSACTION = 37
    GET_CONSUMER_LIST_BY_GROUP = 38
    CHECK_TRANSACTION_STATE = 39
    NOTIFY_CONSUMER_IDS_CHANGED = 40
    LOCK_BATCH_MQ = 41
    UNLOCK_BATCH_MQ = 42
    GET_ALL_CONSUMER_OFFSET = 43
    GET_ALL_DELAY_OFFSET = 45
    CHECK_CLIENT_CONFIG = 46
    GET_CLIENT_CONFIG = 47
    GET_TIMER_CHECK_POINT = 60
    GET_TIMER_METRICS = 61
    PUT_KV_CONFIG = 100
    GET_KV_CONFIG = 101
    DELETE_KV_CONFIG = 102
    REGISTER_BROKER = 103
    UNREGISTER_BROKER = 104
    GET_ROUTEINFO_BY_TOPIC = 105
    GET_BROKER_CLUSTER_INFO = 106
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP = 200
    GET_ALL_SUBSCRIPTIONGROUP_CONFIG = 201
    GET_TOPIC_STATS_INFO = 202
    GET_CONSUMER_CONNECTION_LIST = 203
    GET_PRODUCER_CONNECTION_LIST = 204
    WIPE_WRITE_PERM_OF_BROKER = 205
    GET_ALL_TOPIC_LIST_FROM_NAMESERVER = 206
    DELETE_SUBSCRIPTIONGROUP = 207
    GET_CONSUME_STATS = 208
    SUSPEND_CONSUMER = 209
    RESUME_CONSUMER = 210
    RESET_CONSUMER_OFFSET_IN_CONSUMER = 211
    RESET_CONSUMER_OFFSET_IN_BROKER = 212
    ADJUST_CONSUMER_THREAD_POOL = 213
    WHO_CONSUME_THE_MESSAGE = 214
    DELETE_TOPIC_IN_BROKER = 215
    DELETE_TOPIC_IN_NAMESRV = 216
    REGISTER_TOPIC_IN_NAMESRV = 217
    GET_KVLIST_BY_NAMESPACE = 219
    RESET_CONSUMER_CLIENT_OFFSET = 220
    GET_CONSUMER_STATUS_FROM_CLIENT = 221
    INVOKE_BROKER_TO_RESET_OFFSET = 222
    INVOKE_BROKER_TO_GET_CONSUMER_STATUS = 223
    GET_TOPICS_BY_CLUSTER = 224
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST = 225
    QUERY_TOPIC_CONSUME_BY_WHO = 300
    REGISTER_FILTER_SERVER = 301
    REGISTER_MESSAGE_FILTER_CLASS = 302
    QUERY_CONSUME_TIME_SPAN = 303
    GET_SYSTEM_TOPIC_LIST_FROM_NS = 304
    GET_SYSTEM_TOPIC_LIST_FROM_BROKER = 305
    CLEAN_EXPIRED_CONSUMEQUEUE = 306
    GET_CONSUMER_RUNNING_INFO = 307
    QUERY_CORRECTION_OFFSET = 308
    CONSUME_MESSAGE_DIRECTLY = 309
    SEND_MESSAGE_V2 = 310
    GET_UNIT_TOPIC_LIST = 311
    GET_HAS_UNIT_SUB_TOPIC_LIST = 312
    GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST = 313
    CLONE_GROUP_OFFSET = 314
    VIEW_BROKER_STATS_DATA = 315
    CLEAN_UNUSED_TOPIC = 316
    GET_BROKER_CONSUME_STATS = 317
    UPDATE_NAMESRV_CONFIG = 318
    GET_NAMESRV_CONFIG = 319
    SEND_BATCH_MESSAGE = 320
    QUERY_CONSUME_QUEUE = 321
    QUERY_DATA_VERSION = 322
    RESUME_CHECK_HALF_MESSAGE = 323
    SEND_REPLY_MESSAGE = 324
    SEND_REPLY_MESSAGE_V2 = 325
    PUSH_REPLY_MESSAGE_TO_CLIENT = 326
    ADD_WRITE_PERM_OF_BROKER = 327
    GET_ALL_PRODUCER_INFO = 328
    DELETE_EXPIRED_COMMITLOG = 329
    QUERY_TOPICS_BY_CONSUMER = 343
    QUERY_SUBSCRIPTION_BY_CONSUMER = 345
    GET_TOPIC_CONFIG = 351
    GET_SUBSCRIPTIONGROUP_CONFIG = 352
    UPDATE_AND_GET_GROUP_FORBIDDEN = 353
    CHECK_ROCKSDB_CQ_WRITE_PROGRESS = 354
    EXPORT_ROCKSDB_CONFIG_TO_JSON = 355
    LITE_PULL_MESSAGE = 361
    RECALL_MESSAGE = 370
    QUERY_ASSIGNMENT = 400
    SET_MESSAGE_REQUEST_MODE = 401
    GET_ALL_MESSAGE_REQUEST_MODE = 402
    UPDATE_AND_CREATE_STATIC_TOPIC = 513
    GET_BROKER_MEMBER_GROUP = 901
    ADD_BROKER = 902
    REMOVE_BROKER = 903
    BROKER_HEARTBEAT = 904
    NOTIFY_MIN_BROKER_ID_CHANGE = 905
    EXCHANGE_BROKER_HA_INFO = 906
    GET_BROKER_HA_STATUS = 907
    RESET_MASTER_FLUSH_OFFSET = 908
    CONTROLLER_ALTER_SYNC_STATE_SET = 1001
    CONTROLLER_ELECT_MASTER = 1002
    CONTROLLER_REGISTER_BROKER = 1003
    CONTROLLER_GET_REPLICA_INFO = 1004
    CONTROLLER_GET_METADATA_INFO = 1005
    CONTROLLER_GET_SYNC_STATE_DATA = 1006
    GET_BROKER_EPOCH_CACHE = 1007
    NOTIFY_BROKER_ROLE_CHANGED = 1008
    UPDATE_CONTROLLER_CONFIG = 1009
    GET_CONTROLLER_CONFIG = 1010
    CLEAN_BROKER_DATA = 1011
    CONTROLLER_GET_NEXT_BROKER_ID = 1012
    CONTROLLER_APPLY_BROKER_ID = 1013
    UPDATE_COLD_DATA_FLOW_CTR_CONFIG = 2001
    REMOVE_COLD_DATA_FLOW_CTR_CONFIG = 2002
    GET_COLD_DATA_FLOW_CTR_INFO = 2003
    SET_COMMITLOG_READ_MODE = 2004
    AUTH_CREATE_USER = 3001
    AUTH_UPDATE_USER = 3002
    AUTH_DELETE_USER = 3003
    AUTH_GET_USER = 3004
    AUTH_LIST_USER = 3005
    AUTH_CREATE_ACL = 3006
    AUTH_UPDATE_ACL = 3007
    AUTH_DELETE_ACL = 3008
    AUTH_GET_ACL = 3009
    AUTH_LIST_ACL = 3010
    SWITCH_TIMER_ENGINE = 5001
    DELETE_TOPIC_IN_BROKER_LIST = 5002
    DELETE_SUBSCRIPTION_GROUP_LIST = 5003
    POP_MESSAGE = 200050
    ACK_MESSAGE = 200051
    PEEK_MESSAGE = 200052
    TRMQ_JOIN = 31001  # trmq only: a slave asks its master for permission to replicate
    TRMQ_METADATA_CHANGED = 31002  # trmq only: a master tells its slave which table changed
    TRMQ_CHANGE_ROLE = 31003  # trmq only: an operator promotes or demotes a running broker
    TRMQ_TRANSFER_MASTER = 31004  # trmq only: an operator asks an elected master to hand over
    TRMQ_COMPARE_FITNESS = 31005  # trmq only: an elected master and its slave tell each other how well they can serve
    TRMQ_READ_LOG = 31006  # trmq only: a member of a broker group asks another for the records that are damaged in its own log
    TRMQ_GIVE_UP = 31008  # trmq only: an operator gives up damaged records that have no sound copy
    TRMQ_CHARGE_RATE = 31009  # trmq only: a slave tells its master what it has delivered to a consumer group with a rate limit
    TRMQ_RAFT_MESSAGE = 31020  # trmq only: a message between the members of a Raft group
    TRMQ_NEW_MASTERS = 31021  # trmq only: a name server tells a client which broker groups have a new master
    TRMQ_CHANGE_CONTROLLERS = 31022  # trmq only: an operator adds or removes a node of the controller
    TRMQ_CHANGE_VOTERS = 31023  # trmq only: an operator adds or removes a voter
    TRMQ_GET_SITE_STATE = 31024  # trmq only: an operator asks a voter or a standby about its group's sites
    TRMQ_SWITCH_VOTERS = 31025  # trmq only: an operator asks the master to replace the voters
    TRMQ_FORCE_VOTERS = 31026  # trmq only: an operator forces voters on a group without a master
    TRMQ_LIST_TAILS = 31027  # trmq only: an operator asks for the tail files with messages that a forced switch has lost
    TRMQ_READ_TAIL = 31028  # trmq only: an operator reads a piece of one
    TRMQ_SETTLE_TAIL = 31029  # trmq only: an operator has sent its messages again, or gives them up
    TRMQ_NONCE = 31030  # trmq only: a client asks for the nonce of its connection
    TRMQ_GET_USERS = 31031  # trmq only: a slave copies the sealed users of its master
    TRMQ_GET_TABLE = 31032  # trmq only: a slave copies another table that Apache lacks
    TRMQ_RESEND_RECORDS = 31033  # trmq only: an operator gives records of a tail file to the master
    TRMQ_COPY_USER = 31034  # trmq only: an operator gives a master a sealed user of another broker group
    TRMQ_GET_VISIBLE_NAMES = 31035  # trmq only: a console or a name server asks a broker which names a user may see
    TRMQ_KEEP_LEASES = 31040  # trmq only: a gRPC endpoint says that a push consumer lives, and which messages it has
    TRMQ_GET_GROUP_STATE = 31050  # trmq only: an operator asks for a consumer group's members, queues and their owners
    TRMQ_GET_GROUP_STATES = 31051  # trmq only: the same for all groups, in pages
    TRMQ_GET_MESSAGE_FATE = 31052  # trmq only: an operator asks what each group has done with a message
    TRMQ_GET_TOPIC_NUMBERS = 31053  # trmq only: an operator asks for the messages and bytes of topics
    TRMQ_GET_WAITING = 31054  # trmq only: an operator lists the pending timers or open transactions of a topic
    TRMQ_COUNT_WAITING = 31055  # trmq only: their numbers in all topics
    TRMQ_GET_CLIENTS = 31056  # trmq only: an operator lists the connections of producers and consumers
    TRMQ_PURGE_TOPIC = 31065  # trmq only: an operator hides all messages of a topic
    TRMQ_END_SUBSCRIPTION = 31066  # trmq only: an operator removes a consumer group from one topic
    CHANGE_MESSAGE_INVISIBLETIME = 200053
    NOTIFICATION = 200054
    POLLING_INFO = 200055
    POP_ROLLBACK = 200056
    POP_LITE_MESSAGE = 200070
    LITE_SUBSCRIPTION_CTL = 200071
    NOTIFY_UNSUBSCRIBE_LITE = 200073
    GET_BROKER_LITE_INFO = 200074
    GET_PARENT_TOPIC_INFO = 200075
    GET_LITE_TOPIC_INFO = 200076
    GET_LITE_CLIENT_INFO = 200077
    GET_LITE_GROUP_INFO = 200078
    TRIGGER_LITE_DISPATCH = 200079
    BATCH_ACK_MESSAGE = 200151


class ResponseCode(IntEnum):
    """The result of a request."""

    RPC_TIME_OUT = -1006
    RPC_SEND_TO_CHANNEL_FAILED = -1004
    RPC_ADDR_IS_NULL = -1002
    RPC_UNKNOWN = -1000
    SUCCESS = 0
    SYSTEM_ERROR = 1
    SYSTEM_BUSY = 2
    REQUEST_CODE_NOT_SUPPORTED = 3
    TRANSACTION_FAILED = 4
    FLUSH_DISK_TIMEOUT = 10
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12
    MESSAGE_ILLEGAL = 13
    SERVICE_NOT_AVAILABLE = 14
    VERSION_NOT_SUPPORTED = 15
    NO_PERMISSION = 16
    TOPIC_NOT_EXIST = 17
    TOPIC_EXIST_ALREADY = 18
    PULL_NOT_FOUND = 19
    PULL_RETRY_IMMEDIATELY = 20
    PULL_OFFSET_MOVED = 21
    QUERY_NOT_FOUND = 22
    SUBSCRIPTION_PARSE_FAILED = 23
    SUBSCRIPTION_NOT_EXIST = 24
    SUBSCRIPTION_NOT_LATEST = 25
    SUBSCRIPTION_GROUP_NOT_EXIST = 26
    FILTER_DATA_NOT_EXIST = 27
    FILTER_DATA_NOT_LATEST = 28
    INVALID_PARAMETER = 29
    TRANSACTION_SHOULD_COMMIT = 200
    TRANSACTION_SHOULD_ROLLBACK = 201
    TRANSACTION_STATE_UNKNOW = 202
    TRANSACTION_STATE_GROUP_WRONG = 203
    NO_BUYER_ID = 204
    NOT_IN_CURRENT_UNIT = 205
    CONSUMER_NOT_ONLINE = 206
    CONSUME_MSG_TIMEOUT = 207
    NO_MESSAGE = 208
    POLLING_FULL = 209
    POLLING_TIMEOUT = 210
    BROKER_NOT_EXIST = 211
    BROKER_DISPATCH_NOT_COMPLETE = 212
    BROADCAST_CONSUMPTION = 213
    FLOW_CONTROL = 215
    NOT_LEADER_FOR_QUEUE = 501
    ILLEGAL_OPERATION = 604
    GO_AWAY = 1500
    CONTROLLER_FENCED_MASTER_EPOCH = 2000
    CONTROLLER_FENCED_SYNC_STATE_SET_EPOCH = 2001
    CONTROLLER_INVALID_MASTER = 2002
    CONTROLLER_INVALID_REPLICAS = 2003
    CONTROLLER_MASTER_NOT_AVAILABLE = 2004
    CONTROLLER_INVALID_REQUEST = 2005
    CONTROLLER_BROKER_NOT_ALIVE = 2006
    CONTROLLER_NOT_LEADER = 2007
    CONTROLLER_BROKER_METADATA_NOT_EXIST = 2008
    CONTROLLER_INVALID_CLEAN_BROKER_METADATA = 2009
    CONTROLLER_BROKER_NEED_TO_BE_REGISTERED = 2010
    CONTROLLER_MASTER_STILL_EXIST = 2011
    CONTROLLER_ELECT_MASTER_FAILED = 2012
    CONTROLLER_ALTER_SYNC_STATE_SET_FAILED = 2013
    CONTROLLER_BROKER_ID_INVALID = 2014
    CONTROLLER_JRAFT_INTERNAL_ERROR = 2015
    CONTROLLER_BROKER_LIVE_INFO_NOT_EXISTS = 2016
    LITE_SUBSCRIPTION_QUOTA_EXCEEDED = 2018
    USER_NOT_EXIST = 3001
    POLICY_NOT_EXIST = 3002


def is_trmqs_own(code: int) -> bool:
    """Whether no release of Apache has this request."""
    return RequestCode.TRMQ_JOIN <= code < 32_000


def is_unknown_request(code: int, remark: str | None) -> bool:
    """Whether this answer to one of trmq's own requests says that the server does not have the request.

    With authorization, Apache 5.5.1 refuses such a request before it looks for a handler, even that of a super user.
    """
    if code == ResponseCode.NO_PERMISSION:
        return (remark or "").startswith("authorization context is empty")
    return code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED


def is_denied(code: int, remark: str | None) -> bool:
    """Whether access control has refused the request. A slave or a topic's perm may cause the same answer.

    Apache's ACL 1.0 has no code of its own: it answers SYSTEM_ERROR with the text of its exception
    (`NettyRemotingAbstract#processRequestCommand`). That text may be anywhere in `remark`, because commands put a broker's name before it.
    """
    return code == ResponseCode.NO_PERMISSION or (code == ResponseCode.SYSTEM_ERROR and "acl.common.AclException" in (remark or ""))


def usual_code(code: int, remark: str | None) -> int:
    """The code of an answer, with NO_PERMISSION for each refusal of access control. Use it to look a refusal up in a table of codes."""
    return int(ResponseCode.NO_PERMISSION) if is_denied(code, remark) else code
