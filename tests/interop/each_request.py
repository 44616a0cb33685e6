"""Sends each request code to each port of a machine of `trmq cluster init`: as a stranger, as the user `app`, and as the operator.

`each_request.txt` says who must be served. The requests name the cluster's real topic, group and user, so they would do harm.
"""

from __future__ import annotations

import json
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec

from support.waiting import COMMAND_PAUSE_S, wait_until
from trmq.broker.serving.server.requests import REQUESTS
from trmq.config.client_file import load_client
from trmq.credentials import Credentials
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import WITH_PROXIES, DataVersion, ProxyEntry, ProxyPoll, RegisterBrokerBody, TopicConfig
from trmq.wire.bodies.route import TopicConfigSerializeWrapper as Topics
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_request
from trmq.wire.frame import FrameDecoder
from trmq.wire.signature import NONCE, NOT_AUTHENTICATED, Signer

from .whole_machines import WholeMachines

NAME_SERVER, PROXY_NAMES, BROKER, VIP, PROXY_MASTER, PROXY_SLAVE, VOTES = 9876, 9900, 10911, 10909, 9910, 9911, 10913
WITHOUT_TLS = (5557, 5558)
OTHER_PROTOCOLS = (10912, 8081, *WITHOUT_TLS)
"""Replication, gRPC and the metrics. The console listens only on loopback."""
SERVED = {"everybody": {"stranger", "app", "operator"}, "app": {"app", "operator"}, "operator": {"operator"}, "-": set()}
ONLY_FROM_BROKERS = {Code.REGISTER_BROKER, Code.QUERY_DATA_VERSION, Code.BROKER_HEARTBEAT}
"""The proxy passes these on for nobody."""
FIELDS = {
    "clusterName": "DefaultCluster",
    "cluster": "DefaultCluster",
    "brokerName": "a",
    "brokerId": "0",
    "brokerAddr": "192.0.2.1:1",
    "haServerAddr": "192.0.2.1:2",
    "namespace": "settings",
    "key": "colour",
    "value": "red",
    "topic": "orders",
    "b": "orders",
    "consumerGroup": "billing",
    "group": "billing",
    "groupName": "billing",
    "srcGroup": "billing",
    "username": "app",
    "subject": "User:app",
}
QUEUE = {"topic": "orders", "brokerName": "a", "queueId": 0}
BODY = {
    "topic": "orders",
    "topicList": ["orders"],
    "topicConfigList": [{"topicName": "orders", "readQueueNums": 1, "writeQueueNums": 1, "perm": 4}],
    "groupName": "billing",
    "group": "billing",
    "consumerGroup": "billing",
    "groupNameList": ["billing"],
    "groupConfigList": [{"groupName": "billing", "consumeEnable": False}],
    "clientID": "probe",
    "clientId": "probe",
    "consumerDataSet": [{"groupName": "billing"}],
    "mqSet": [QUEUE],
    "password": "taken-over",
    "queueDatas": [{"brokerName": "a", "readQueueNums": 1, "writeQueueNums": 1, "perm": 4}],
}
"""One object with the members of many bodies. A reader ignores those that it does not know."""
FALSE_TOPICS = Topics(DataVersion(state_version=1 << 60), topic_config_table={name: TopicConfig(name, 1, 1) for name in ("orders", "x")})
BODIES = {
    Code.REGISTER_BROKER: encode_body(RegisterBrokerBody(topic_config_serialize_wrapper=FALSE_TOPICS)),
    Code.UPDATE_NAMESRV_CONFIG: b"enableAllTopicList=false",
    Code.UPDATE_BROKER_CONFIG: b"brokerPermission=4",
}


def rows() -> dict[str, tuple[str, str]]:
    """By the name of a request: who is served by a name server, and by a broker."""
    lines = [line.split() for line in Path(__file__).with_suffix(".txt").read_text().splitlines() if not line.startswith("#")]
    return {name: (at_name_server, at_broker) for name, at_name_server, at_broker in lines}


def must_be_served(code: Code, port: int) -> set[str]:
    at_name_server, at_broker = rows()[code.name]
    if port == VOTES:  # it serves only the brokers' user
        return SERVED["everybody" if code == Code.TRMQ_NONCE else "-"]
    if port == PROXY_NAMES and code in ONLY_FROM_BROKERS:
        return set()
    if port == VIP and code in REQUESTS and REQUESTS[code].port == "main":
        return set()
    if port == PROXY_SLAVE and code in (Code.POP_MESSAGE, Code.POP_LITE_MESSAGE):
        return SERVED["everybody"]  # the proxy itself answers a connection's first pop at a slave, with "no message"
    if port == PROXY_SLAVE and code == Code.RESET_MASTER_FLUSH_OFFSET:  # a slave does not support it
        return set()
    return SERVED[at_name_server if port in (NAME_SERVER, PROXY_NAMES) else at_broker]


def harmful_request(code: Code) -> tuple[dict[str, str], bytes]:
    """Its fields and its body. A field that only this request needs gets some value of its type."""
    fields = {}
    header = REQUESTS[code].header if code in REQUESTS else None
    for field in msgspec.structs.fields(header) if header else ():
        if field.required:
            fields[field.encode_name] = "false" if field.type is bool else "1"
    return fields | FIELDS, BODIES.get(code, json.dumps(BODY).encode())


class Peer:
    """It opens a new connection for each request, because a request may end its connection."""

    def __init__(self, cluster: WholeMachines, user: Credentials | None, timeout_s: float = 30) -> None:
        self._user = user
        self._timeout_s = timeout_s
        self._tls = ssl.create_default_context(cafile=cluster.folder / "applications/ca.pem")

    def connect(self, machine: str, port: int) -> socket.socket:
        plain = socket.create_connection((machine, port), timeout=self._timeout_s)
        return plain if port in WITHOUT_TLS else self._tls.wrap_socket(plain, server_hostname=machine)

    def signed(self, code: int, fields: dict[str, str], body: bytes, nonce: str) -> dict[str, str]:
        return fields if self._user is None else Signer(self._user, nonce).sign(code, dict(fields), body)

    def ask(self, machine: str, port: int, code: int, fields: dict[str, str], body: bytes = b"") -> Command | None:
        """None if the server hangs up. A stranger sends the request one-way first: a server might check only those that it answers."""
        with self.connect(machine, port) as connection:
            if self._user is None:
                connection.sendall(encode_request(code, 1, fields, body, oneway=True))
            told = exchange(connection, Code.TRMQ_NONCE, 2, {}, b"")
            return told and exchange(connection, code, 3, self.signed(code, fields, body, told.ext.get(NONCE, "")), body)

    def is_served(self, machine: str, port: int, code: Code) -> bool:
        """Whether the request gets past access control. Its handler may still find fault with it."""
        answer = self.ask(machine, port, code, *harmful_request(code))
        if answer is None:  # a request of the operator has ended the broker's role
            return True
        is_refused = any(words in (answer.remark or "") for words in (NOT_AUTHENTICATED, "has no permission", "serves only clients"))
        return answer.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED and not (answer.code == ResponseCode.NO_PERMISSION and is_refused)

    def send_to_another_protocol(self, machine: str, port: int, code: Code) -> None:
        fields, body = harmful_request(code)
        with suppress(ConnectionError, ssl.SSLError), self.connect(machine, port) as connection:
            connection.sendall(encode_request(code, 1, self.signed(code, fields, body, ""), body))


def exchange(connection: socket.socket, code: int, opaque: int, fields: dict[str, str], body: bytes) -> Command | None:
    connection.sendall(encode_request(code, opaque, fields, body))
    decoder = FrameDecoder()
    while data := connection.recv(1 << 16):
        for command in decoder.feed(data):
            if command.is_response and command.opaque == opaque:
                return command
    return None


STATE = {
    NAME_SERVER: (
        Code.GET_BROKER_CLUSTER_INFO,
        Code.GET_ROUTEINFO_BY_TOPIC,
        Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
        Code.GET_KVLIST_BY_NAMESPACE,
        Code.GET_NAMESRV_CONFIG,
    ),
    BROKER: (
        Code.GET_ALL_TOPIC_CONFIG,
        Code.GET_TOPIC_STATS_INFO,
        Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
        Code.GET_ALL_CONSUMER_OFFSET,
        Code.GET_CONSUMER_CONNECTION_LIST,
        Code.GET_ALL_MESSAGE_REQUEST_MODE,
        Code.GET_BROKER_CONFIG,
        Code.GET_BROKER_EPOCH_CACHE,
        Code.TRMQ_GET_USERS,
    ),
    PROXY_NAMES: (Code.GET_ROUTEINFO_BY_TOPIC,),
}
"""Port -> the requests that show its state. The epochs have the end of the log."""


def state_of(cluster: WholeMachines, operator: Peer, ports=tuple(STATE)) -> dict[tuple[str, int, str], tuple[int, bytes]]:
    found = {}
    for machine in cluster:
        for port in ports:
            for code in STATE[port]:
                answer = operator.ask(machine.name, port, code, FIELDS)
                body = bytes(answer.body).partition(b'"topicPutTps"')[0]
                if code == Code.GET_ALL_CONSUMER_OFFSET:  # its version counts the writes of the file
                    body = body[body.index(b'"offsetTable"') :]
                found[machine.name, port, code.name] = answer.code, body
    return found


def have_same_offsets(state: dict) -> bool:
    tables = [body for (_, _, request), (_, body) in state.items() if request == Code.GET_ALL_CONSUMER_OFFSET.name]
    return all(table == tables[0] for table in tables)


def differences(before: dict, after: dict) -> dict:
    return {key: (before[key], after[key]) for key in before if before[key] != after[key]}


def wrong_verdicts(peer: Peer, role: str, machine: str, ports: tuple[int, ...]) -> list[str]:
    """The ports are asked together, because each delays its refusals."""

    def at_port(port: int) -> list[str]:
        wrong = [code for code in Code if peer.is_served(machine, port, code) != (role in must_be_served(code, port))]
        return [f"{code.name} of {role} at {machine}:{port}" for code in wrong]

    with ThreadPoolExecutor(len(ports)) as threads:
        wrong = [line for lines in threads.map(at_port, ports) for line in lines]
    for port in OTHER_PROTOCOLS:
        for code in Code:
            peer.send_to_another_protocol(machine, port, code)
    return wrong


def each_request(cluster: WholeMachines) -> None:
    cluster.set_up()
    as_operator = f"export TRMQ_CONFIG={cluster.operator_file}\n"
    cluster.type(f"{as_operator}seq 8 | trmq produce orders; trmq consume orders --group billing --from first --count 4")
    stranger = Peer(cluster, None)
    app, operator = (Peer(cluster, load_client(file, {}).config.client_user) for file in (cluster.applications_file, cluster.operator_file))
    for machine in cluster:
        assert operator.ask(machine.name, NAME_SERVER, Code.PUT_KV_CONFIG, FIELDS | {"value": "green"}).code == ResponseCode.SUCCESS
    if cluster.master_of("a") == "mq1":  # then `PROXY_SLAVE`, the port of mq1's broker, would lead to the master
        cluster.type(f"{as_operator}trmq ha transfer mq2:{BROKER}")
        cluster.wait_until_healthy()
    master = cluster.master_of("a")
    slave = next(machine.name for machine in cluster if machine.name != master)
    of_brokers = BROKER, VIP, PROXY_MASTER, PROXY_SLAVE
    ports = NAME_SERVER, PROXY_NAMES, VOTES, *of_brokers

    wait_until(lambda: have_same_offsets(state_of(cluster, operator)), "the slaves have the consumer's offsets", pause=COMMAND_PAUSE_S)
    before = state_of(cluster, operator)
    wrong = wrong_verdicts(stranger, "stranger", master, ports) + wrong_verdicts(stranger, "stranger", slave, ports)
    false_proxy = encode_body(ProxyPoll(ProxyEntry(master, 1, {"a": list(range(40))})))
    for machine in cluster:
        stranger.ask(machine.name, NAME_SERVER, Code.GET_BROKER_CLUSTER_INFO, {WITH_PROXIES: "true"}, false_proxy)
    assert not (changed := differences(before, state_of(cluster, operator))), changed

    before = state_of(cluster, operator, [NAME_SERVER])
    wrong += wrong_verdicts(app, "app", master, ports)
    changed = differences(before, state_of(cluster, operator, [NAME_SERVER]))
    assert {request for _, _, request in changed} <= {Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER.name}, changed  # a group's retry topic
    cluster.wait_until_healthy()
    cluster.type(f"echo paid | trmq produce orders -c {cluster.applications_file}")

    wrong += wrong_verdicts(operator, "operator", master, (VOTES, *of_brokers))
    before = state_of(cluster, operator, [NAME_SERVER])
    for port in PROXY_NAMES, NAME_SERVER:
        wrong += wrong_verdicts(operator, "operator", master, (port,))
    changed = differences(before, state_of(cluster, operator, [NAME_SERVER]))
    assert {request for _, _, request in changed} >= {"GET_NAMESRV_CONFIG", "GET_KVLIST_BY_NAMESPACE"}, "the requests do no harm"
    assert not wrong, "\n".join(["served or refused against the table:", *wrong])
    for machine in cluster:
        assert "Traceback" not in machine.server.errors(), machine.name
    print(f"{len(Code)} request codes at {len(ports) + len(OTHER_PROTOCOLS)} ports: each sender got what the table says")
