"""The lines of `shop.py`, with producers beside push consumers, and the sides that run them."""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack

from shared.grpc_sides import CREATE_GROUP, ROUTE, GrpcSide
from shared.pairs import OK, Connection, create_topic
from shared.sides import Kind, Side, broker_pids, pids_of
from shared.single_loads import SYNC_FLUSH
from shared.turns import Line, Turns
from shared.written_cluster import WrittenCluster

import trmq.sync
from interop.access import ROOT, SETTINGS
from interop.unnoticed import proxy_of
from process.rig.nodes import WITH_TIMERS
from process.rig.ports import LOOPBACK
from process.rig.probes import call
from process.rig.processes import ServerProcess
from process.rig.slow_disk import own_disk
from simulated.tls.certificates import Authority
from support.waiting import wait_until

QUEUES = 8
TOPICS, GROUPS = 20, 2
"""The defaults of `Shop.java`."""
MIXED = "shop --timers 5 --transactions 2"
MESSAGES = "80 to 3,900 bytes, one of six tags, two keys, two user properties"
WARM_WINDOW_S = {"trmq": 12.0, "apache": 30.0}
"""Apache gets faster for minutes, so slowly that the noise of short windows would hide it."""
GRPC = [Line("grpc", "gRPC, full load", "shop"), Line("grpc-paced", "gRPC at 200 msg/s", "shop --rate 200")]
CLUSTER = [
    Line("cluster", "three voters and the proxy, full load", MIXED, "vote"),
    Line("cluster-paced", "three voters and the proxy at 500 msg/s", f"{MIXED} --rate 500", "vote"),
]
RECOMMENDED = Line("init", "the cluster of `cluster init`, full load", MIXED, "vote")
UNPROTECTED = Line("init-open", "the cluster of `cluster init --no-users --no-tls`, full load", MIXED, "vote")
WRITTEN = [RECOMMENDED, Line("init-paced", "the cluster of `cluster init` at 500 msg/s", f"{MIXED} --rate 500", "vote"), UNPROTECTED]
"""Apache's side of these runs alone, because a stop between turns unsettles it."""
WITHOUT_PROTECTIONS = ["--no-users", "--no-tls"]
TWO_COPIES = {"allAckInSyncStateSet": "false", "inSyncReplicas": 2, "minInSyncReplicas": 2}
"""Apache's master then waits for one of its two slaves, as the master of three voters does."""
MAIN = [
    *CLUSTER,
    Line("full", "full load, 5 % timers, 2 % transactions", MIXED),
    Line("paced", "the same at 1,000 msg/s", f"{MIXED} --rate 1000"),
    Line("topics200", "200 topics, full load", f"{MIXED} --topics 200"),
    Line("timers", "only timers", "shop --timers 100"),
    Line("transactions", "only transactions", "shop --transactions 100"),
    Line("pair", "SYNC_MASTER with a slave, full load", MIXED, "pair"),
    *GRPC,
]
USER, PASSWORD = "shop", "shop-secret"
RIG_REQUESTS = "17,28,200"
"""Those that this module sends without a signature."""
WITH_USERS = SETTINGS | {"authenticationWhitelist": RIG_REQUESTS, "authorizationWhitelist": RIG_REQUESTS, "traceTopicEnable": "true"}
SECURE = Line("secure", "users, TLS and trace, full load", f"{MIXED} --user {USER}:{PASSWORD} --trace 1", settings=(*WITH_USERS.items(),))
MORE = [
    Line("topics500", "500 topics, full load", f"{MIXED} --topics 500"),
    Line("topics500-paced", "500 topics at 1,000 msg/s", f"{MIXED} --topics 500 --rate 1000"),
    Line("topics600", "600 topics, full load", f"{MIXED} --topics 600"),
    Line("groups20", "20 groups, full load", f"{MIXED} --groups 20"),
    Line("flush", "SYNC_FLUSH, full load", MIXED, settings=SYNC_FLUSH),
    Line("orderly", "orderly consumers, full load", f"{MIXED} --orderly 1"),
    Line("autobatch", "autoBatch into batch topics, full load", "shop --autobatch 1"),
    SECURE,
    *WRITTEN,
]
LINES = {line.name: line for line in MAIN + MORE}


def option_of(load: list[str], name: str, default: int) -> int:
    return int(load[load.index(name) + 1]) if name in load else default


def groups_of(load: list[str]) -> list[str]:
    return [f"shop_c{number}" for number in range(option_of(load, "--groups", GROUPS))]


def open_shop(port: int, name_server_port: int, load: list[str]) -> None:
    """Create the topics and groups of this load. Returns when the name server knows all topics."""
    topics = [f"shop-{number}" for number in range(option_of(load, "--topics", TOPICS))]
    kind = {"attributes": "+queue.type=BatchCQ"} if option_of(load, "--autobatch", 0) else {}
    with Connection(port) as master:
        for topic in topics:
            create_topic(master, topic, QUEUES, **kind)
        for group in groups_of(load):
            code, answer, _ = master.call(CREATE_GROUP, {}, json.dumps({"groupName": group}).encode())
            if code != OK:
                raise SystemExit(f"a consumer group was refused: {code} {answer['remark']}")
    wait_until(lambda: all(call(name_server_port, ROUTE, {"topic": topic})[0] == OK for topic in topics), "the topics have routes", 60, 0.1)


class ShopSide(Side):
    def prepare(self, load: list[str]) -> None:
        open_shop(self.port, int(self.cluster.name_server.rpartition(":")[2]), load)


class SecureShopSide(ShopSide):
    """The servers also take plain connections, for this module. The client's user is an ordinary one, with three entries."""

    def configure(self) -> list[str]:
        cluster = self.cluster
        tls = {"tls.config.file": Authority(cluster.folder / "ca").properties(LOOPBACK), "tls.server.mode": "permissive"}
        java_options = [f"-D{key}={value}" for key, value in tls.items()]
        for node in cluster.ns, *cluster.brokers:
            if self.kind.system == "apache":
                node.command[1:1] = java_options
            else:
                node.command += [f"--set={key}={value}" for key, value in tls.items()]
        return ["-Dtls.enable=true", *java_options]

    def prepare(self, load: list[str]) -> None:
        super().prepare(load)
        with trmq.sync.connect(self.cluster.name_server, credentials=ROOT) as mq:
            mq.admin.access.create_user(USER, PASSWORD)
            for resource in "Topic:shop-*", "Group:shop_*", "Topic:RMQ_SYS_TRACE_TOPIC":
                mq.admin.access.allow(USER, resource, "Pub", "Sub")


class ClusterShopSide(ShopSide):
    """trmq has three voters behind its proxy. Apache has three brokers under its controller and no proxy: its DLedger is far slower.

    Measure Apache's side alone. A stop between turns unsettles it, and its idle servers would take most of a core from the other side.
    """

    def __init__(self, stack: ExitStack, kind: Kind, load: list[str], settings: dict[str, str]) -> None:
        layout, copies = ("vote", {}) if kind.system == "trmq" else ("controller", TWO_COPIES)
        super().__init__(stack, kind, layout, WITH_TIMERS[kind.system] | copies | settings, load)

    def entrance(self, stack: ExitStack) -> list[str]:
        cluster = self.cluster
        address, master = cluster.name_server, cluster.wait_for_master()
        parts: dict[str, list[ServerProcess]] = {"master": [master], "slaves": [one for one in cluster.brokers if one is not master]}
        if self.kind.system == "trmq":
            proxy, address = stack.enter_context(proxy_of(cluster, before_start=self.kind.apply))
            parts["proxy"] = [proxy]
        pids = [f"broker={pids_of(*cluster.nodes, *parts.get('proxy', []))}"]
        pids += [f"broker.{name}={pids_of(*servers)}" for name, servers in parts.items()]
        print(f"the servers of {self.kind.title} have the pids", *pids, file=sys.stderr)
        return ["--ns", address, "--pids", ",".join(pids)]


class SecureClusterShopSide(SecureShopSide, ClusterShopSide):
    """Apache's peer of `WrittenShopSide`. It has no TLS for the copy of the log, and its slaves report records before they flush them."""

    def configure(self) -> list[str]:
        for broker in self.cluster.brokers:
            own_disk(broker)
        return super().configure()


class WrittenShopSide(Side):
    """trmq as `trmq cluster init` writes it with these `options`. The client has the application's user, and no TLS up to its proxy."""

    def __init__(self, stack: ExitStack, kind: Kind, load: list[str], options: list[str]) -> None:
        self.kind, self.layout = kind, "vote"
        self.cluster = cluster = WrittenCluster(stack, kind, options, before_start=own_disk)
        with cluster.as_operator() as mq:
            for number in range(option_of(load, "--topics", TOPICS)):
                mq.admin.create_topic(f"shop-{number}", queues=QUEUES)
            for group in groups_of(load):
                mq.admin.create_group(group)
        self._master = cluster.master()
        print(f"the servers of {kind.title} have the pids", *cluster.pids(), file=sys.stderr)
        self.connect(stack, load)

    def connect(self, stack: ExitStack, load: list[str]) -> None:
        """Start the client."""
        self.start_client(stack, [*load, "--user", self.user(load), "--pids", ",".join(self.cluster.pids())], [])

    def user(self, load: list[str]) -> str:
        """The client's NAME:PASSWORD, or "" in a cluster without users."""
        return self.cluster.application_user()

    def puts(self) -> tuple[int, int]:
        with self.cluster.as_operator() as mq:
            info = mq.admin.broker_runtime(self._master)
        return int(info["trmqKernelPuts"]), int(info["trmqPythonPuts"])

    def check(self) -> None:
        if self.cluster.master() != self._master:
            raise SystemExit(f"the master of {self.kind.title} has changed during the load")


class GrpcShopSide(ShopSide, GrpcSide):
    pass


def _written_side(stack: ExitStack, kind: Kind, line: Line) -> Side:
    """The cluster of `trmq cluster init`, or Apache's with the same protections and the same flush."""
    load = line.load.split()
    if kind.system == "trmq":
        return WrittenShopSide(stack, kind, load, WITHOUT_PROTECTIONS if line is UNPROTECTED else [])
    if line is UNPROTECTED:
        return ClusterShopSide(stack, kind, load, dict(SYNC_FLUSH))
    return SecureClusterShopSide(stack, kind, [*load, "--user", f"{USER}:{PASSWORD}"], WITH_USERS | dict(SYNC_FLUSH))


class ShopTurns(Turns):
    def new_side(self, stack: ExitStack, kind: Kind) -> Side:
        line = self.line
        if line in GRPC:
            return GrpcShopSide(stack, kind, line.load.split())
        if line in CLUSTER:
            return ClusterShopSide(stack, kind, line.load.split(), {})
        if line in WRITTEN:
            return _written_side(stack, kind, line)
        side = (SecureShopSide if line is SECURE else ShopSide)(stack, kind, line.layout, dict(line.settings), line.load.split())
        print(f"the brokers of {kind.title} have the pids {broker_pids(side.cluster)}", file=sys.stderr)
        return side

    def warm_window_s(self, kind: Kind) -> float:
        return WARM_WINDOW_S[kind.system]
