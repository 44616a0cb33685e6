"""After its start, `trmq serve` tries the ports of the other voters, and logs why it cannot use them.

A peer that is not up yet is ordinary, so nothing here refuses a start. Each check ends with its first success.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

import trio

from trmq.config import BrokerConfig
from trmq.errors import RemoteRefused, TrmqError
from trmq.host import Address, Host
from trmq.remoting import RemotingClient
from trmq.tls import configured_host
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import ClusterInfo, KVTable
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.signature import AWAITS_USERS

from .mistakes import name_warnings

logger = logging.getLogger("trmq.cli")

# The pause before each try of a peer's ports. The first try waits too, for machines that start together.
AGAIN_S = 5.0
ASK_S = 3.0
"""The time limit for connecting to a port, and again for its answer."""

MASTERS_S = 1.0
"""How often the masters are asked whether they take sends."""
READY = "The cluster is ready"
CLOSED = "start trmq on that machine, or open its firewall for this machine"
OTHER_SECRET = "that machine refuses this machine's secret: give all machines the same innerClientAuthenticationCredentials"


class Port(Enum):
    """What a peer's port is for: Raft's elections, clients (a broker or a name server), or replication."""

    VOTES = auto()
    CLIENTS = auto()
    SLAVES = auto()
    """Only a master listens there."""


class Surroundings(NamedTuple):
    """What `check_surroundings` checks."""

    ports: Mapping[str, Mapping[int, Port]]
    """The ports to try, by host."""
    groups: frozenset[str]
    """The names of the broker groups that this command runs."""


async def check_surroundings(host: Host, config: BrokerConfig, around: Surroundings) -> None:
    """Log problems with host names and with the peers' ports. On a whole machine, also print when the cluster is ready.

    Returns when all checks have succeeded, which may be never. `host` must be without TLS: this function adds it where it is needed.
    """
    for warning in await name_warnings(host, config):
        logger.warning("%s", warning)
    if not around.ports:
        return
    async with trio.open_nursery() as connections:
        client = RemotingClient(configured_host(host, config), connections, credentials=config.inner_credentials)
        async with trio.open_nursery() as checks:
            for name, ports in around.ports.items():
                checks.start_soon(_check_peer, host, client, name, ports)
            if config.is_machine:
                checks.start_soon(_say_when_ready, client, config, around.groups)
        connections.cancel_scope.cancel()


async def _check_peer(host: Host, client: RemotingClient, name: str, ports: Mapping[int, Port]) -> None:
    """Try the ports of the peer `name` until each has worked once. Each different warning is logged only once."""
    problems = dict.fromkeys(sorted(ports), "")
    said = set[str]()

    async def check(port: int) -> None:
        if problem := await _problem(host, client, (name, port), ports[port]):
            problems[port] = problem
        else:
            del problems[port]

    while problems:
        await trio.sleep(AGAIN_S)
        async with trio.open_nursery() as nursery:
            for port in problems:
                nursery.start_soon(check, port)
        for problem in dict.fromkeys(problems.values()):
            numbers = ", ".join(str(port) for port in problems if problems[port] == problem)
            if (warning := f"{name} cannot be used at port {numbers}, because {problem}") not in said:
                said.add(warning)
                logger.warning("%s", warning)
    if said:
        logger.info(
            "the cluster's machine %s can now be used at all its ports: each port that this server checks there has passed, so "
            "the earlier warnings about these ports no longer apply",
            name,
        )


async def _problem(host: Host, client: RemotingClient, address: Address, port: Port) -> str | None:
    """Try one port of a peer. Returns why it is not usable, or None if it is."""
    try:
        with trio.fail_after(ASK_S):
            try:
                await host.resolve(address[0])
            except OSError:
                return "this machine cannot resolve that host name: add it to DNS or /etc/hosts"
            await trio.aclose_forcefully(await host.connect(address))
    except (OSError, trio.TooSlowError) as error:
        # A peer that is a slave refuses connections at its replication port. That is no problem, and shows that the peer is reachable.
        if _is_refusal(error):
            return None if port is Port.SLAVES else f"that machine refuses connections: {CLOSED}"
        return f"that machine does not answer: {CLOSED}"
    # All ports of a peer have one certificate and one secret, so it is enough to test these at the port for votes.
    if port is not Port.VOTES:
        return None
    try:
        # Any request shows whether the peer accepts this machine's signature.
        answer = await client.request(address, RequestCode.HEART_BEAT, timeout=ASK_S)
    except TrmqError as error:
        return str(error).removeprefix(f"cannot reach {address[0]}:{address[1]}: ")
    finally:
        client.abandon(address)
    return OTHER_SECRET if answer.code == ResponseCode.NO_PERMISSION else None


def _is_refusal(error: Exception) -> bool:
    """Whether the host has refused the connection at one of its addresses. Trio gives the error for each address in the cause."""
    attempts = error.__cause__.exceptions if isinstance(error.__cause__, BaseExceptionGroup) else (error,)
    return any(isinstance(one, ConnectionRefusedError) for one in attempts)


async def _say_when_ready(client: RemotingClient, config: BrokerConfig, wanted: frozenset[str]) -> None:
    """Print the `ready_line` when each `wanted` broker group has a master that can acknowledge a send.

    The boot lines wait for no other machine, so they do not tell when a first message can be sent.
    """
    while True:
        await trio.sleep(MASTERS_S)
        with suppress(TrmqError):
            if line := await ready_line(client, (config.own_host, config.machine_namesrv_port), wanted):
                break
    # A script may have read only the boot lines, and closed the pipe.
    with suppress(OSError):
        print(line, flush=True)


async def ready_line(client: RemotingClient, name_server: Address, wanted: frozenset[str]) -> str | None:
    """The sentence that a send works at each `wanted` broker group now, or None. It stores nothing to find that out. Raises `TrmqError`.

    A new group that awaits its users does not hold the line back, because the operator acts only after it. The line names such a group.
    """
    answer = await client.request(name_server, RequestCode.GET_BROKER_CLUSTER_INFO)
    groups = decode_body(answer.body, ClusterInfo).broker_addr_table
    awaiting = []
    for name in sorted(wanted):
        if name not in groups or (master := groups[name].broker_addrs.get(0)) is None:
            return None
        runtime = decode_body(await _ask(client, master, RequestCode.GET_BROKER_RUNTIME_INFO), KVTable).table
        if not await _takes_sends(client, master, runtime):
            return None
        if AWAITS_USERS in runtime:
            awaiting.append(name)
    if not awaiting:
        return f"{READY}: each broker group accepts sends."
    commands = " and ".join(f"`trmq cluster add {name}`" for name in awaiting)
    return (
        f"{READY}, but no send goes to {', '.join(awaiting)} yet, because the users of the other broker groups are missing there: run "
        f"{commands}."
    )


async def _takes_sends(client: RemotingClient, master: str, runtime: Mapping[str, str]) -> bool:
    """Whether this master has enough slaves, room on its disk, and the applications' user. Raises `TrmqError`."""
    has_copies = 1 + int(runtime.get("haConnected", 0)) >= int(runtime.get("haNeed", 1))
    if runtime.get("haState") != "master" or not has_copies or runtime.get("haCommitted") == "0" or runtime.get("storeProblem"):
        return False
    # The master sets this key to 0 when its group has committed that user.
    lines = (await _ask(client, master, RequestCode.GET_BROKER_CONFIG)).splitlines()
    return b"initApplicationGroups=0" in lines or b"initApplicationUser=" in lines


async def _ask(client: RemotingClient, address: str, code: RequestCode) -> bytes:
    answer = await client.request(address, code, timeout=ASK_S)
    if answer.code != ResponseCode.SUCCESS:
        raise RemoteRefused(answer.code, answer.remark)
    return bytes(answer.body)
