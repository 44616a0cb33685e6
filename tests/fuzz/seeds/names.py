"""Scripts for a name server, and for the proxy that stands before it and before the brokers."""

from __future__ import annotations

from typing import Any

from fuzz.seeds import broker
from fuzz.seeds.examples import both_sizes, example, request
from fuzz.steps import Close, Connect, Deflated, Json, Request, Script, Wait
from trmq.route.kv import ORDER_TOPICS
from trmq.wire.bodies import route as bodies
from trmq.wire.bodies.mapping import MappingInfo
from trmq.wire.codes import RequestCode as Code
from trmq.wire.hand_over import OWN_LANGUAGE
from trmq.wire.headers import route as headers
from trmq.wire.roster import PROXY_GROUPS

TABLE: dict[Code, tuple[Any, ...]] = {
    Code.GET_ROUTEINFO_BY_TOPIC: (headers.GetRouteInfo,),
    Code.GET_BROKER_CLUSTER_INFO: (),
    Code.GET_BROKER_MEMBER_GROUP: (headers.GetBrokerMemberGroup,),
    Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: (),
    Code.GET_TOPICS_BY_CLUSTER: (headers.GetTopicsByCluster,),
    Code.GET_SYSTEM_TOPIC_LIST_FROM_NS: (),
    Code.GET_UNIT_TOPIC_LIST: (),
    Code.GET_HAS_UNIT_SUB_TOPIC_LIST: (),
    Code.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: (),
    Code.PUT_KV_CONFIG: (headers.PutKVConfig,),
    Code.GET_KV_CONFIG: (headers.GetKVConfig,),
    Code.GET_KVLIST_BY_NAMESPACE: (headers.GetKVListByNamespace,),
    Code.DELETE_KV_CONFIG: (headers.DeleteKVConfig,),
    Code.GET_NAMESRV_CONFIG: (),
    Code.UPDATE_NAMESRV_CONFIG: (None, b"orderMessageEnable=true\nsupportActingMaster=true\nbrokerTimeoutMs=120000\n"),
    Code.QUERY_DATA_VERSION: (headers.QueryDataVersion, bodies.DataVersion),
    Code.BROKER_HEARTBEAT: (headers.BrokerHeartbeat,),
    Code.REGISTER_TOPIC_IN_NAMESRV: (headers.RegisterTopic, bodies.TopicQueues),
    Code.WIPE_WRITE_PERM_OF_BROKER: (headers.WipeWritePermOfBroker,),
    Code.ADD_WRITE_PERM_OF_BROKER: (headers.AddWritePermOfBroker,),
    Code.DELETE_TOPIC_IN_NAMESRV: (headers.DeleteTopicFromNamesrv,),
    Code.UNREGISTER_BROKER: (headers.UnregisterBroker,),
}
"""A name server's requests besides the registration, each with its header and its body."""


def registration(name: str = "a", *, compressed: bool = False, **fields: Any) -> Request:
    """Of a broker with the topics T and U. T is a static topic."""
    mapping = example(MappingInfo) | {"bname": name}
    plain = example(bodies.RegisterBrokerBody)
    tables = plain["topicConfigSerializeWrapper"]
    tables["topicConfigTable"]["U"] = example(bodies.TopicConfig) | {"topicName": "U", "topicSysFlag": 3}
    tables["topicQueueMappingInfoMap"] = {"T": mapping}
    parts = [b'{"counter":1}', 2, b"T 1 1 6 SINGLE_TAG {}", b'U 1 1 6 SINGLE_TAG {"a":"b"}', b"[]", 1, b'{"topic":"T","currIdMap":{0:0}}']
    body = Deflated(parts) if compressed else Json(plain)
    return request(Code.REGISTER_BROKER, headers.RegisterBroker, body, brokerName=name, compressed=compressed, **fields)


def lookups() -> Script:
    route = Code.GET_ROUTEINFO_BY_TOPIC
    marks = dict.fromkeys((bodies.WITH_DOWN, bodies.WITH_SILENT, bodies.WITH_PROXIES), True)
    return [
        request(route, topic="T", **{headers.TELL_NEW_MASTERS: True}),
        request(route, topic="U", __ZONE_MODE=True, __ZONE_NAME="x"),
        request(Code.GET_BROKER_CLUSTER_INFO, None, Json({"entry": {"host": "h", "port": 8080, "steps": {"a": [10]}}}), **marks),
    ]


def each_request() -> list[Request]:
    return [one for code, kinds in TABLE.items() for one in both_sizes(code, *kinds)]


def name_server() -> list[Script]:
    other = {"brokerAddr": "10.7.0.5:10921", "brokerId": 1}
    own = registration(whole=True)
    own.language = OWN_LANGUAGE
    order = request(Code.PUT_KV_CONFIG, namespace=ORDER_TOPICS, key="T", value="a:1;b:2")
    retire = request(Code.UNREGISTER_BROKER, headers.UnregisterBroker, brokerAddr="")
    return [
        *([registration(), one] for one in each_request()),
        [registration(compressed=True), order, *lookups()],
        [*lookups(), own, Connect("names"), registration(**other), Close(0), Wait(3000), *lookups()],
        [registration(), registration(trmqGeneration=1, **other), registration(trmqStandby=True), *lookups(), Close(), retire],
        [registration(enableActingMaster=True, **other), registration("b", __ZONE_NAME="x"), *lookups()],
        *broker.connections("names"),
    ]


def proxies() -> list[Script]:
    """The proxy reads only some requests of a broker, so these are conversations and not the broker's whole table."""
    talks = [*broker.sending(), *broker.consuming()]
    locks = [broker.heartbeat(), broker.ask(Code.LOCK_BATCH_MQ), broker.ask(Code.UNLOCK_BATCH_MQ), broker.ask(Code.GET_BROKER_CONFIG)]
    number = request(Code.PUT_KV_CONFIG, namespace=PROXY_GROUPS, key="b", value="3")
    false_broker = [Connect("name server"), number, registration("b"), lookups()[-1], Wait(700), Connect("names"), *lookups()]
    return [
        *talks,
        locks,
        [Request(int(Code.TRMQ_NONCE)), broker.send()],
        *([Connect("names"), one] for one in each_request()),
        [Connect("shared"), *lookups(), broker.send(), *locks],
        false_broker,
        [Connect("name server"), registration(), Wait(700), Connect("broker"), *locks, broker.send(), Wait(3000)],
        *broker.connections("broker", "vip"),
        *([Connect("shared"), *script] for script in broker.connections("shared")),
    ]


def proxies_with_users() -> list[Script]:
    """A stranger and the user "app" ask for all that a name server has, directly and through both proxies."""
    scripts = [broker.signed(talk, "app") for talk in (*broker.sending(), *broker.consuming())]
    changes = [registration(), registration(trmqGeneration=1), *each_request(), *lookups()]
    for port in "name server", "names", "shared":
        for start in range(0, len(changes), 6):
            some: Script = [*changes[start : start + 6]]
            ways = [some, broker.signed(some, "guess"), broker.signed(some, "app"), broker.signed(some, "guess", stamped=True)]
            scripts += [[Connect(port), *way] for way in ways]
    return scripts + broker.connections("name server", "names")
