"""Rolling deployments that change a filter, in the cluster of `trmq cluster init`: `python -m interop.rollouts a_filter_changes`.

A *version* is a process with one consumer of each kind that its client has, all with default settings and the same tags. Each kind has a
group TOPIC-KIND. The process prints `ready`, and `received KIND KEY` for each message. It sends each line of its input as a message, whose
tag is the line's first word, and prints `sent KEY STATUS`. At the end of the input it closes its consumers.
"""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import trio

import trmq
from process.rig.processes import ServerProcess
from support.waiting import COMMAND_PAUSE_S, wait_until
from trmq.client.internals import Internals
from trmq.config.client_file import load_client
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import SetMessageRequestModeRequestBody
from trmq.wire.codes import RequestCode

from . import jvm
from .whole_machines import WholeMachines, play

KINDS = {
    "java": ("push", "orderly", "lite", "pop"),
    "go": ("push", "orderly"),
    "python": ("push", "orderly", "simple"),
    "grpc": ("push", "simple"),
}
"""By client, which is also the name of its topic."""
OLD = "paid || cancelled"
NEW = "paid || refunded"
"""It is wider and narrower than the old filter."""
EACH = 16
"""The messages of one tag in one step: some for each queue."""
PATIENCE_S = 180


def program(client: str, home: Path) -> list[str]:
    """Builds it, so call this first with the machine's network."""
    if client == "go":
        return [str(jvm.go_program("rollout"))]
    if client == "python":
        return [sys.executable, "-P", str(Path(__file__).with_name("python_rollout.py"))]
    return jvm.grpc_driver("Rollout", home) if client == "grpc" else jvm.driver("Rollout", home, "-Xmx256m")


class Version(ServerProcess):
    def __init__(self, cluster: WholeMachines, client: str, name: str, tags: str) -> None:
        user = load_client(cluster.applications_file, {}).config
        home = cluster.home / f"{client}-{name}"
        address = "127.0.0.1:8081" if client == "grpc" else "127.0.0.1:9900"
        words = [*program(client, home), address, client, tags, user.access_key, user.secret_key]
        super().__init__(words, home, {"HOME": str(home), "ROCKETMQ_GO_LOG_LEVEL": "error"})
        self.start(stdin=subprocess.PIPE)
        self.line("^ready$")

    def send(self, tag: str, step: str) -> set[str]:
        keys = [f"{tag}-{step}-{number}" for number in range(EACH)]
        for key in keys:
            self.process.stdin.write(f"{key}\n".encode())
            self.process.stdin.flush()
            self.line(f"^sent {key} SEND_OK$")
        return set(keys)

    def received(self, kind: str) -> set[str]:
        return set(re.findall(rf"(?m)^received {kind} (\S+)$", self.output()))

    def shut_down(self) -> None:
        self.process.stdin.close()
        assert self.process.wait(PATIENCE_S) == 0, self.output()[-2000:]


def wait_for(keys: set[str], client: str, *versions: Version) -> None:
    def have_come() -> bool:
        for kind in KINDS[client]:
            missing = keys.difference(*(version.received(kind) for version in versions))
            assert not missing, f"{client}-{kind} lacks {sorted(missing)}"
        return True

    wait_until(have_come, f"the consumers of {client} have their messages", PATIENCE_S, 0.5, despite=(AssertionError,))


def wait_until_refunds_are_kept(cluster: WholeMachines, client: str) -> None:
    """The old version has met a refund in each group that pulls, and `group show --why` says so. Pops pass them on at once."""
    for kind in () if client == "grpc" else set(KINDS[client]) - {"pop", "simple"}:
        why = f"trmq group show {client}-{kind} --why -c {cluster.operator_file} || true"
        wait_until(lambda why=why: re.search(r"Messages\s+wait\s+in", cluster.type(why)), f"{why} explains", PATIENCE_S, COMMAND_PAUSE_S)


def a_filter_changes(cluster: WholeMachines) -> None:
    cluster.set_up()
    cluster.start_proxy()
    operator = f"-c {cluster.operator_file}"
    cluster.type(
        f"for topic in java go python; do trmq topic create $topic {operator}; done; trmq topic create grpc --type fifo {operator}"
    )
    let_java_pop(cluster)
    for client in KINDS:
        with ExitStack() as stack:
            old = stack.enter_context(Version(cluster, client, "old", OLD))
            wait_for(old.send("paid", "before"), client, old)
            new = stack.enter_context(Version(cluster, client, "new", NEW))
            wait_for(new.send("paid", "first"), client, old, new)
            owed = new.send("refunded", "beside") | old.send("paid", "beside")
            old.send("cancelled", "beside")
            wait_until_refunds_are_kept(cluster, client)
            old.shut_down()
            owed |= new.send("refunded", "after")
            wait_for(owed, client, old, new)
            print(f"{client}: each kind of consumer has all {len(owed)} messages", flush=True)
    cluster.wait_until_healthy()


def let_java_pop(cluster: WholeMachines) -> None:
    async def set_mode() -> None:
        async with trmq.connect(config=cluster.operator_file) as mq:
            body = encode_body(SetMessageRequestModeRequestBody("java", "java-pop", "POP", 0))
            for master in await mq.admin.masters():
                await Internals(mq.admin).ask(master.address, RequestCode.SET_MESSAGE_REQUEST_MODE, {}, body)

    trio.run(set_mode)


if __name__ == "__main__":
    for name in KINDS:
        program(name, Path())
    play([a_filter_changes])
