"""The lines of `compare.py` and `against.py`, each with one load of the official Java client, and how they are measured."""

from __future__ import annotations

import argparse
import time

from shared.ordinary import ORDINARY
from shared.process_usage import resident
from shared.sides import Kind, Window, prepared
from shared.turns import Line, Result, Results, Turns, kinds_of, report

from process.rig.cluster import Cluster
from process.rig.ports import is_free
from process.rig.probes import call
from process.rig.processes import ServerProcess

SYNC_FLUSH = (("flushDiskType", "SYNC_FLUSH"),)
SQL = Line("sql", "SQL92 filter that selects half of a backlog", "sql", settings=(("enablePropertyFilter", "true"),), count=320_000)
MAIN = [
    Line("async256", "async send, 256 in flight", "async --inflight 256"),
    Line("sync64", "sync send, 64 threads", "sync --threads 64"),
    Line("sync1", "sync send, 1 thread", "sync --threads 1"),
    Line("batch", "batches of 32, 16 threads", "batch --threads 16"),
    Line("pair-sync64", "SYNC_MASTER with a slave, 64 threads", "sync --threads 64", "pair"),
    Line("controller", "controller, three brokers, 64 threads", "sync --threads 64", "controller"),
    SQL,
]
MORE = [
    Line("consume", "consume a backlog", "backlog", count=320_000),
    Line("e2e", "end to end at 1,000 msg/s", "e2e --rate 1000"),
    Line("flush64", "SYNC_FLUSH, 64 threads", "sync --threads 64", settings=SYNC_FLUSH),
    Line("start", "name server and broker", ""),
]
REST = [
    Line("async1024", "async send, 1024 in flight", "async --inflight 1024"),
    Line("oneway", "one-way, paced at 8,000/s", "oneway --rate 8000"),
    Line("flush1", "SYNC_FLUSH, 1 thread", "sync --threads 1", settings=SYNC_FLUSH),
    Line("start2", "name server and broker as two processes", ""),
    Line("pair-sync1", "SYNC_MASTER with a slave, 1 thread", "sync --threads 1", "pair"),
    Line("pair-async256", "SYNC_MASTER with a slave, 256 in flight", "async --inflight 256", "pair"),
    Line("pair-async1024", "SYNC_MASTER with a slave, 1024 in flight", "async --inflight 1024", "pair"),
    Line("pair-paced", "SYNC_MASTER with a slave, ack at 1,000 msg/s", "paced --rate 1000", "pair"),
]
LINES = MAIN + MORE + REST
GROUPS = {
    "main": MAIN,
    "more": MORE,
    "single": [line for line in LINES if line.layout == "single"],
    "replication": [line for line in LINES if line.layout == "pair"],
}


def start_and_memory(kind: Kind, one_process: bool) -> Window:
    """Seconds from the start of the first process to the first acknowledged send on a fresh store, and resident MB idle 3 s later.

    `one_process` is the README's command, `trmq serve`. Otherwise, and for Apache, a name server and a broker start one after the other.
    """
    with prepared(kind, "single", {}) as cluster:
        nodes = [cluster.ns, cluster.broker]
        begin = time.perf_counter()
        try:
            if one_process and kind.system == "trmq":
                nodes = [serve_both(kind, cluster)]
                nodes[0].wait_until(lambda: send_once(cluster.port) == 0, "broker", pause=0.002)
            else:
                cluster.choose_ports()
                cluster.ns.start().wait_until(lambda: not is_free(cluster.ns_port), "name server", pause=0.002)
                cluster.broker.start().wait_until(lambda: send_once(cluster.port) == 0, "broker", pause=0.002)
            first_ack = time.perf_counter() - begin
            time.sleep(3)
            memory = sum(resident(node.process.pid, "VmRSS") for node in nodes if node.process is not None)
        finally:
            for node in nodes:
                node.kill()
    return {"start to the first ack, s": first_ack, "resident memory, MB": memory}


def serve_both(kind: Kind, cluster: Cluster) -> ServerProcess:
    """Start `trmq serve` with both ports chosen."""
    cluster.choose_ports()
    places = ["--store", str(cluster.store), "--listen-port", str(cluster.port), "--namesrv-port", str(cluster.ns_port)]
    command = [kind.python, "-m", "trmq", "serve", *places, "--flush", "async", "--set", "mappedFileSizeCommitLog=268435456"]
    node = ServerProcess(command, cluster.folder / "serve", {})
    kind.apply(node)
    node.start()
    return node


def send_once(port: int) -> int:
    fields = {
        "producerGroup": "bench",
        "topic": "probe",
        "defaultTopic": "TBW102",
        "defaultTopicQueueNums": "4",
        "queueId": "0",
        "sysFlag": "0",
        "bornTimestamp": str(int(time.time() * 1000)),
        "flag": "0",
        "properties": ORDINARY.encoded(),
        "reconsumeTimes": "0",
        "unitMode": "false",
        "batch": "false",
    }
    return call(port, 10, fields, b"x" * 128)[0]


def measure(line: Line, kinds: list[Kind], options: argparse.Namespace) -> Results:
    if line.load:
        return Turns(line, kinds, options).measure()
    results = {kind.title: Result() for kind in kinds}
    for kind in kinds:
        if kind.system == "trmq":
            start_and_memory(kind, one_process=line.name == "start")  # not measured: it writes the bytecode
    for _ in range(options.pairs or max(3, options.rounds)):
        for kind in kinds:
            results[kind.title].windows.append(start_and_memory(kind, one_process=line.name == "start"))
    return results


def add_only(parser: argparse.ArgumentParser, default: str) -> None:
    groups = "; ".join(f"{name} ({', '.join(line.name for line in lines)})" for name, lines in GROUPS.items())
    parser.add_argument("--only", "--scenarios", default=default, help=f"lines or groups, with commas (default: %(default)s): {groups}")


def run(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    known = {line.name: [line] for line in LINES} | GROUPS
    if unknown := sorted(set(options.only.split(",")) - set(known)):
        parser.error(f"no line {', '.join(unknown)}; there are {', '.join(known)}")
    kinds, wanted = kinds_of(parser, options), dict.fromkeys(line for name in options.only.split(",") for line in known[name])
    report(((line, measure(line, kinds, options)) for line in wanted), kinds, options)
