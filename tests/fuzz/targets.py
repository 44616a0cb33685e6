"""The table of targets."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing
from typing import NamedTuple

from fuzz import parsers, words
from fuzz.deployments.base import Deployment
from fuzz.deployments.clients import Broker, BrokerWithUsers, Grpc, GrpcWithUsers, Names, Openings, Proxies, ProxiesWithUsers
from fuzz.deployments.servers import Controllers, ControllersWithUsers, Replication, Voters, VotersWithUsers
from fuzz.rounds import Round
from fuzz.seeds import broker, grpc, names, openings, servers
from fuzz.steps import Script, encode_script


class ParserRound:
    """The `Round` of a parser. A parser has no state, so each input is a round."""

    is_over = True

    def __init__(self, check: Callable[[bytes], None]) -> None:
        self.served: set[str] = set()
        self.play = check

    def finish(self) -> None: ...
    def close(self) -> None: ...


class Parser(NamedTuple):
    """Its inputs are bytes, and libFuzzer mutates them."""

    check: Callable[[bytes], None]
    seeds: Callable[[], list[bytes]]
    dictionary: list[bytes]

    def begin(self) -> ParserRound:
        return ParserRound(self.check)


class Server(NamedTuple):
    """Its inputs are scripts, and `Mutator` mutates them. The literals in the product's `sources` are its words."""

    deployment: type[Deployment]
    scripts: Callable[[], list[Script]]
    sources: tuple[str, ...]

    @property
    def dictionary(self) -> list[bytes]:
        """For libFuzzer's mutations inside a text."""
        return words.BINARY_WORDS + [word.encode() for word in self.words()]

    def seeds(self) -> list[bytes]:
        return [encode_script(script) for script in self.scripts()]

    def begin(self) -> Round:
        return Round(self.deployment)

    def words(self) -> list[str]:
        return words.literals(*self.sources)


Target = Parser | Server

OF_BROKERS = ("message.py", "wire", "sql92", "broker/tables/attributes.py", "broker/tables/updates.py", "broker/serving/handlers")
OF_NAMES = ("route", "wire/headers/route.py", "wire/bodies/route.py")
OF_GRPC = (
    "message.py",
    "grpc/http2.py",
    "grpc/watches.py",
    "grpc/transport_writer.py",
    "grpc/handlers",
    "grpc/messages.py",
    "grpc/versions.py",
    "sql92",
)
OF_RAFT = ("raft", "controller", "wire/signature.py")
TARGETS: dict[str, Target] = {
    "frames": Parser(parsers.check_frames, parsers.frame_seeds, words.BINARY_WORDS + words.JSON_WORDS),
    "json": Parser(parsers.check_json, parsers.json_seeds, words.JSON_WORDS),
    "proxy-header": Parser(parsers.check_proxy_header, parsers.proxy_header_seeds, words.BINARY_WORDS),
    "records": Parser(parsers.check_records, parsers.record_seeds, words.BINARY_WORDS),
    "openings": Server(Openings, openings.openings, ("wire/proxy_protocol.py", "message.py")),
    "names": Server(Names, names.name_server, OF_NAMES),
    "broker": Server(Broker, broker.without_users, OF_BROKERS),
    "broker-users": Server(BrokerWithUsers, broker.with_users, OF_BROKERS),
    "proxy": Server(Proxies, names.proxies, (*OF_NAMES, "relay", "message.py")),
    "proxy-users": Server(ProxiesWithUsers, names.proxies_with_users, (*OF_NAMES, "relay", "wire/signature.py")),
    "grpc": Server(Grpc, grpc.without_users, OF_GRPC),
    "grpc-users": Server(GrpcWithUsers, grpc.with_users, OF_GRPC),
    "replication": Server(Replication, servers.replication, ("replica", "message.py")),
    "voters": Server(Voters, servers.voters, OF_RAFT),
    "voters-users": Server(VotersWithUsers, servers.voters_with_users, OF_RAFT),
    "controllers": Server(Controllers, servers.controllers, OF_RAFT),
    "controllers-users": Server(ControllersWithUsers, servers.controllers_with_users, OF_RAFT),
}


def play(target: Target, inputs: Iterable[bytes]) -> set[str]:
    """Play the inputs in as many rounds as they need, and raise the first finding. Returns the names of the requests that succeeded."""
    served: set[str] = set()
    waiting = list(inputs)
    while waiting:
        with closing(target.begin()) as current:
            current.play(waiting.pop(0))
            while waiting and not current.is_over:
                current.play(waiting.pop(0))
            current.finish()
        served |= current.served
    return served
