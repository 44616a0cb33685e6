"""What users and TLS cost: the cluster of `trmq cluster init` and that of `--no-users --no-tls` in paired turns, under each client.

    python benchmarks/protections.py [--only java,grpc,python]

The load is the full one of `shop.py`. The Java clients use the proxy beside the application, and the Python client connects to the brokers.
With Java's remoting client, a third side has a user with 50 policies. Needs a JDK, Maven and a C compiler.
"""

from __future__ import annotations

import argparse
import os
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from shared.grpc_sides import start_client
from shared.ordinary import ORDINARY
from shared.shop_loads import MESSAGES, MIXED, PASSWORD, TOPICS, USER, WITHOUT_PROTECTIONS, ShopTurns, WrittenShopSide, groups_of
from shared.sides import Kind, Side
from shared.turns import Line, add_options, report

POLICIES = 50
JAVA = Line("java", "Java's remoting client", MIXED, "vote")
GRPC = Line("grpc", "Java's gRPC client", "shop", "vote")
PYTHON = Line("python", "trmq's client", "shop", "vote")
LINES = {line.name: line for line in (JAVA, GRPC, PYTHON)}


@dataclass(frozen=True)
class Protections(Kind):
    """trmq with some protections."""

    text: str = ""

    @property
    def title(self) -> str:
        return self.text


class ManyPoliciesSide(WrittenShopSide):
    """The client's user has a policy for each topic and group of the load, and further ones for other topics."""

    def user(self, load: list[str]) -> str:
        resources = [*(f"Topic:shop-{number}" for number in range(TOPICS)), *(f"Group:{group}" for group in groups_of(load))]
        resources += [f"Topic:team{'x' * number}-*" for number in range(POLICIES - len(resources))]
        with self.cluster.as_operator() as mq:
            mq.admin.access.create_user(USER, PASSWORD)
            for resource in resources:
                mq.admin.access.allow(USER, resource, "Pub", "Sub")
        return f"{USER}:{PASSWORD}"


class GrpcClientSide(WrittenShopSide):
    def connect(self, stack: ExitStack, load: list[str]) -> None:
        options = ["--endpoint", self.cluster.grpc_endpoint, "--plain", "1", "--user", self.user(load), "--pid", self.cluster.all_pids()]
        self.client = start_client(stack, *load, *options)


class PythonClientSide(WrittenShopSide):
    def connect(self, stack: ExitStack, load: list[str]) -> None:
        arguments = [str(self.cluster.application_file), str(TOPICS), ",".join(groups_of(load)), self.cluster.all_pids()]
        command = [self.kind.python, "-m", "shared.python_shop", *arguments]
        env = os.environ | {"PYTHONPATH": os.pathsep.join([str(Path(__file__).parent), str(self.kind.tree / "src")])}
        self.client = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env))
        stack.callback(self.client.kill)


WITH_POLICIES, AS_WRITTEN, OPEN = f"{POLICIES} policies", "users and TLS", "neither"


class ProtectionTurns(ShopTurns):
    def new_side(self, stack: ExitStack, kind: Kind) -> Side:
        of_line = {GRPC: GrpcClientSide, PYTHON: PythonClientSide}.get(self.line, WrittenShopSide)
        side = ManyPoliciesSide if kind.title == WITH_POLICIES else of_line
        return side(stack, kind, self.line.load.split(), WITHOUT_PROTECTIONS if kind.title == OPEN else [])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(LINES), help="default: %(default)s")
    add_options(parser, kinds=None, shapes=False)
    parser.set_defaults(pairs=6, secs=3, warm_trmq=36, warm_more=0)
    options = parser.parse_args()
    if unknown := set(wanted := options.only.split(",")) - set(LINES):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; the lines are {', '.join(LINES)}")
    if len(wanted) > 1 and (options.json or options.markdown):
        parser.error("each line has a table of its own: give --only with --json or --markdown")
    for name in wanted:
        line = LINES[name]
        titles = [AS_WRITTEN, WITH_POLICIES, OPEN] if line is JAVA else [AS_WRITTEN, OPEN]
        kinds: list[Kind] = [Protections("trmq", options.python, title) for title in titles]
        messages = str(ORDINARY) if line is PYTHON else MESSAGES
        report(iter([(line, ProtectionTurns(line, kinds, options).measure())]), kinds, options, messages)


if __name__ == "__main__":
    main()
