"""The effect of a hostile peer: 64 clients send small messages while it sends huge and malformed requests.

    python benchmarks/hostile.py [--seconds 8] [--only NAME ...] [--markdown FILE]

Starts a broker and a name server (in one process, as `trmq serve` does). For each attack it prints the clients' send latency and the
server's peak memory. Targets: p99.9 below 100 ms, and at most `bufferBytesMax` more memory than when idle. The first row has no attack; it
is the baseline on a busy machine.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import selectors
import socket
import struct
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parent.parent
sys.path[:0] = [str(ROOT / "tests"), str(ROOT / "src"), str(ROOT / "benchmarks")]

from shared.pipelined import create, request, send_request  # noqa: E402

from process.rig.ports import free_port  # noqa: E402
from process.rig.processes import ServerProcess  # noqa: E402

SENDERS, EVERY_S = 64, 0.05
MIB = 1 << 20
HEART_BEAT, PULL, REGISTER, ROUTE, REGISTER_TOPIC = 34, 11, 103, 105, 217


class Ports(NamedTuple):
    """The server's ports: main port, VIP port and name server."""

    broker: int
    fast: int
    names: int


def repeated(part: bytes, size: int, start: bytes = b"[", end: bytes = b"]") -> bytes:
    return start + b",".join([part] * ((size - len(start) - len(end)) // (len(part) + 1))) + end


@contextmanager
def peer(port: int) -> Iterator[socket.socket]:
    """A connection that the server may close at any time."""
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=10) as found:
        yield found


def ask(port: int, *requests: bytes, answers: bool = True) -> None:
    """Send, and read until nothing comes for a moment."""
    with peer(port) as one:
        for data in requests:
            one.sendall(data)
        one.settimeout(1.0)
        while answers and one.recv(MIB):
            pass


def dialect(ports: Ports) -> None:
    for size in (15 * MIB, MIB - 100):
        for port in ports:
            body = repeated(b"{0:0}", size)
            ask(port, request(HEART_BEAT if port != ports.names else REGISTER_TOPIC, {"topic": "x"}, 1, body))


def heartbeats(ports: Ports) -> None:
    groups = b",".join(b'{"groupName":"hostile-%d-%d"}' % (time.time_ns(), n) for n in range(4000))
    ask(ports.broker, request(HEART_BEAT, {}, 1, b'{"clientID":"x","consumerDataSet":[' + groups + b"]}"))


def unfinished(ports: Ports) -> None:
    """Frames of 16 MiB of which the last byte never comes."""
    start = struct.pack(">II", 16 * MIB - 4, 100) + bytes(15 * MIB)
    open_peers = []
    for _ in range(40):
        with suppress(OSError):
            open_peers.append(socket.create_connection(("127.0.0.1", ports.broker), timeout=10))
            open_peers[-1].sendall(start)
    for one in open_peers:
        one.close()


def whole_frames(ports: Ports) -> None:
    for port in ports:
        ask(port, *[request(9999, {}, n, bytes(16 * MIB - 200)) for n in range(4)])


def deaf(ports: Ports) -> None:
    """Sends requests and never reads the answers."""
    open_peers = []
    for _ in range(50):
        with suppress(OSError):
            one = socket.create_connection(("127.0.0.1", ports.broker), timeout=2)
            open_peers.append(one)
            one.sendall(b"".join(request(202, {"topic": "large"}, n) for n in range(200)))
    time.sleep(1)
    for one in open_peers:
        one.close()


def lists(ports: Ports) -> None:
    """Requests whose answers are large, many in one segment."""
    fields = {"topic": "large", "consumerGroup": "g"}
    ask(ports.broker, b"".join(request(code, fields, n) for n in range(30) for code in (21, 201, 202, 208)))


def tiny(ports: Ports) -> None:
    """Ten thousand small requests in one segment."""
    for port in ports:
        ask(port, b"".join(request(code, {"topic": "none"}, n) for n in range(3000) for code in (30, 9999, ROUTE)))


def names(ports: Ports) -> None:
    """Pulls for unknown groups."""
    fields = {
        "topic": "large",
        "queueId": "0",
        "queueOffset": "0",
        "maxMsgNums": "1",
        "sysFlag": "4",
        "commitOffset": "0",
        "suspendTimeoutMillis": "0",
        "subVersion": "0",
        "subscription": "*",
        "expressionType": "TAG",
    }
    ask(ports.broker, b"".join(request(PULL, fields | {"consumerGroup": f"{time.time_ns()}-{n}"}, n) for n in range(4000)))


def batch(ports: Ports) -> None:
    """As many of the smallest messages as a batch may have, and more."""
    part = struct.pack(">iiiii", 23, 0, 0, 0, 1) + b"x" + struct.pack(">h", 0)
    whole = send_request("large", 0, 1)
    header = json.loads(whole[8 : 8 + int.from_bytes(whole[5:8], "big")])["extFields"] | {"m": "true"}
    for count, sys_flag in ((26_000, "0"), (27_000, "8"), (65_000, "0")):  # 8: of a committed transaction
        ask(ports.broker, request(320, header | {"i": "", "f": sys_flag}, 1, part * count))


def keys(ports: Ports) -> None:
    """Batches in which messages have as many keys as they may have, and more."""
    whole = send_request("large", 0, 1)
    header = json.loads(whole[8 : 8 + int.from_bytes(whole[5:8], "big")])["extFields"] | {"m": "true"}
    for count, parts in ((5000, 8), (10_000, 100)):
        own = b"KEYS\x01" + b" ".join(b"%x" % n for n in range(count)) + b"\x02"
        own = own[:32_000]
        part = struct.pack(">iiiii", 23 + len(own), 0, 0, 0, 1) + b"x" + struct.pack(">h", len(own)) + own
        ask(ports.broker, request(320, header, 1, part * parts))


def registrations(ports: Ports) -> None:
    """A broker registers as many topics as a frame holds, and disconnects."""
    topics = b",".join(b'"t%06d":{"topicName":"t%06d"}' % (n, n) for n in range(400_000))
    body = b'{"topicConfigSerializeWrapper":{"topicConfigTable":{' + topics + b'},"dataVersion":{"counter":1}}}'
    fields = {"brokerName": "hostile", "brokerAddr": "1.2.3.4:5", "clusterName": "hostile", "haServerAddr": "1.2.3.4:6", "brokerId": "0"}
    ask(ports.names, request(REGISTER, fields, 1, body))
    ask(ports.names, request(REGISTER, fields | {"compressed": "true"}, 1, zlib.compress(bytes(250 * MIB), 9)))


def come_and_go(ports: Ports) -> None:
    """Two thousand connections that end at one moment."""
    open_peers = []
    for _ in range(2000):
        with suppress(OSError):
            open_peers.append(socket.create_connection(("127.0.0.1", ports.broker), timeout=5))
            body = b'{"clientID":"x%d","producerDataSet":[{"groupName":"p"}]}' % len(open_peers)
            open_peers[-1].sendall(request(HEART_BEAT, {}, 1, body))
    for one in open_peers:
        one.close()


def crowd(ports: Ports) -> None:
    """Two thousand small messages from each of 32 connections at one moment."""
    data = b"".join(send_request("large", 0, number) for number in range(2000))
    open_peers = [socket.create_connection(("127.0.0.1", ports.fast), timeout=10) for _ in range(32)]
    for one in open_peers:
        with suppress(OSError):
            one.setblocking(False)
            one.send(data)
    time.sleep(1)
    for one in open_peers:
        one.close()


def texts(ports: Ports) -> None:
    """Registrations with texts that compress well and are slow to parse."""
    fields = {
        "brokerName": "hostile",
        "brokerAddr": "1.2.3.4:5",
        "clusterName": "hostile",
        "haServerAddr": "1.2.3.4:6",
        "brokerId": "0",
        "compressed": "true",
    }
    long = repeated(b"{0:0}", 50 * MIB)
    ask(ports.names, request(REGISTER, fields, 1, zlib.compress(struct.pack(">i", len(long)) + long)))


def filters(ports: Ports) -> None:
    """Held pulls with long filters and useless bodies."""
    fields = {
        "topic": "large",
        "queueId": "0",
        "queueOffset": "0",
        "maxMsgNums": "1",
        "sysFlag": "6",
        "commitOffset": "0",
        "suspendTimeoutMillis": "15000",
        "subVersion": "0",
        "expressionType": "TAG",
        "consumerGroup": "g",
    }
    long = "||".join(f"{n:x}" for n in range(2500))
    ask(ports.broker, *[request(PULL, fields | {"subscription": long}, n, bytes(MIB)) for n in range(300)], answers=False)


def fractions(ports: Ports) -> None:
    """Floats that are slow to parse, in place of integers: in a body, and in a repeated header field."""
    slow = b"2.4703282292062327208828e-324"
    begin = b'{"clientID":"x","consumerDataSet":[{"groupName":"g","subscriptionDataSet":[{"topic":"large","codeSet":['
    frames = [request(HEART_BEAT, {}, 1, repeated(number, MIB - 100, begin, b"]}]}]}")) for number in (slow, b'"%b"' % slow)]
    for size in (250_000, 2000):
        header = repeated(b'"queueId":' + slow, size, b'{"code":30,"opaque":1,"extFields":{"topic":"large",', b"}}")
        frames.append((struct.pack(">II", 4 + len(header), len(header)) + header) * (MIB // size))
    ask(ports.broker, *frames)


def tiny_fields(ports: Ports) -> None:
    """Binary headers with as many of the smallest fields as they may have, and more."""
    for count in (100, 1000):
        fields = b"".join(struct.pack(">h2si2s", 2, chr(256 + n).encode(), 2, chr(256).encode()) for n in range(count))
        header = struct.pack(">hBhiiii", 9999, 0, 0, 1, 0, 0, len(fields)) + fields
        ask(ports.broker, (struct.pack(">II", 4 + len(header), 1 << 24 | len(header)) + header) * 1000)


def false_brokers(ports: Ports) -> None:
    """Register 10,000 brokers with long names, then request their topic's route and the cluster info."""
    body = b'{"topicConfigSerializeWrapper":{"topicConfigTable":{"T":{"topicName":"T"},"U":{"topicName":"U"}}}}'
    fields = {"clusterName": "c" * 150, "haServerAddr": "1.2.3.4:6", "brokerId": "0"}
    frames = [request(REGISTER, fields | {"brokerName": f"{n:0990}", "brokerAddr": f"127.0.0.9:{n}"}, n, body) for n in range(10_000)]
    ask(ports.names, *frames, request(ROUTE, {"topic": "T"}, 1), request(106, {}, 2))


def nothing(ports: Ports) -> None:
    time.sleep(0.1)


ATTACKS: dict[str, Callable[[Ports], None]] = {
    one.__name__: one
    for one in (
        nothing,
        dialect,
        heartbeats,
        unfinished,
        whole_frames,
        deaf,
        lists,
        tiny,
        names,
        batch,
        keys,
        registrations,
        crowd,
        texts,
        filters,
        fractions,
        tiny_fields,
        false_brokers,
        come_and_go,  # last: the senders of the next attack would wait about a second to be accepted behind its connections
    )
}


def attack(name: str, ports: Ports, seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        ATTACKS[name](ports)


def senders(port: int, seconds: float) -> list[float]:
    """Milliseconds of each send of 64 clients, each of which sends one message every 50 ms."""
    selector, took = selectors.DefaultSelector(), []
    due = {n: time.monotonic() + n * EVERY_S / SENDERS for n in range(SENDERS)}
    sent: dict[int, float] = {}
    sockets = [socket.create_connection(("127.0.0.1", port)) for _ in range(SENDERS)]
    for number, one in enumerate(sockets):
        selector.register(one, selectors.EVENT_READ, number)
    end = time.monotonic() + seconds
    while (now := time.monotonic()) < end or sent:
        for number in [n for n, at in due.items() if at <= now]:
            del due[number]
            sent[number] = now
            sockets[number].sendall(send_request("small", number % 4, number))
        for key, _ in selector.select(0.001):
            if not sockets[key.data].recv(65536):
                raise ConnectionError("the broker closed the connection of a client")
            began = sent.pop(key.data)
            took.append((time.monotonic() - began) * 1000)
            if now < end:
                due[key.data] = max(began + EVERY_S, now)
    for one in sockets:
        one.close()
    return sorted(took)


def memory_mib(pid: int) -> int:
    """The peak memory of the process since the last call."""
    status = Path(f"/proc/{pid}/status").read_text()
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return int(status.partition("VmHWM:")[2].split()[0]) // 1024


def start(folder: Path, ports: Ports) -> ServerProcess:
    """`trmq serve`: broker and name server in one process. Returns when both listen."""
    command = [
        sys.executable,
        "-m",
        "trmq",
        "serve",
        "--flush",
        "async",
        "--store",
        str(folder / "store"),
        "--log-file",
        str(folder / "log"),
        "--listen-port",
        str(ports.broker),
        "--namesrv-port",
        str(ports.names),
    ]
    server = ServerProcess(command, folder).start()
    server.line(r"^The broker\[")
    return server


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=8, help="how long each attack lasts at least")
    parser.add_argument("--only", nargs="*", choices=list(ATTACKS))
    parser.add_argument("--markdown", type=Path)
    options = parser.parse_args()
    rows = ["| attack | sends | p50 ms | p99 ms | p99.9 ms | longest ms | most memory, MiB |", "| --- |" + " ---: |" * 6]
    print(*rows, sep="\n", flush=True)
    with tempfile.TemporaryDirectory(prefix="hostile-") as folder:
        port = free_port()
        ports = Ports(port, port - 2, free_port())
        server = start(Path(folder), ports)
        try:
            create(port, "small", 4)
            create(port, "large", 10_000)
            for name in options.only or ATTACKS:
                stranger = multiprocessing.Process(target=attack, args=(name, ports, options.seconds))
                memory_mib(server.pid)
                stranger.start()
                took = senders(port, options.seconds)
                stranger.join()
                p50, p99, p999 = (took[int(len(took) * share)] for share in (0.5, 0.99, 0.999))
                memory = memory_mib(server.pid)
                rows.append(f"| {name} | {len(took)} | {p50:.1f} | {p99:.1f} | {p999:.1f} | {took[-1]:.1f} | {memory} |")
                print(rows[-1], flush=True)
        finally:
            server.kill()
    if options.markdown:
        options.markdown.write_text("Command: `python benchmarks/hostile.py " + " ".join(sys.argv[1:]) + "`\n\n" + "\n".join(rows) + "\n")


if __name__ == "__main__":
    main()
