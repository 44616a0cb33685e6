"""Changes of users and of settings: any broker of a group takes them, and passes them on to its master."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from trmq.broker.services.access.policy import Need
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.host import Buffer
from trmq.remoting import Connection, parse_address
from trmq.wire.command import Command
from trmq.wire.signature import referral

ON_BEHALF_OF = "onBehalfOf"
"""The user whose request a slave passes on."""
CALLERS_IP = "onBehalfOfAddress"
"""The IP address from which that user has sent the request to the slave."""
MASTER_S = 20.0


def request_to_master(
    round_: Round, master: str, conn: Connection, command: Command, fields: Mapping[str, str], body: Buffer
) -> Callable[[], Awaitable[Command]]:
    """Return a function with which a slave sends a change to its master, in the name of the original caller."""
    broker = round_.broker
    caller = broker.guard.caller(command)
    name = "" if caller is None else caller.user.name
    # Only the two configured users may name a caller. The master may have deleted a Super user that this slave still knows.
    first = command.ext.get(ON_BEHALF_OF, name)[:200] if name in broker.users.configured else name
    passed_on = {**fields, ON_BEHALF_OF: first, CALLERS_IP: conn.peer[0]}

    async def request() -> Command:
        answer = await round_.remoting.request(master, command.code, passed_on, body, timeout=MASTER_S)
        # A slave without an admin listener got the request at its port for all clients, so it must not be a bridge to the master's.
        if broker.config.admin_listen_port and (referred := referral(answer, parse_address(master))) is not None:
            answer = await round_.remoting.request(referred[0], command.code, passed_on, body, timeout=MASTER_S)
        return answer

    return request


def check_first_caller(broker: BrokerProcess, conn: Connection, command: Command) -> None:
    """At the master, check the rights of the user for whom a slave passes on a change.

    Raises `RemoteProtocolError` if that user may not make it. The slave may check less than its master.
    """
    if ON_BEHALF_OF in command.ext and broker.guard.caller(command) is not None:
        first = broker.users.account(command.ext[ON_BEHALF_OF])
        need = Need(("Update",), f"Cluster:{broker.config.broker_cluster_name}")
        if first is None or broker.guard.authorizes:
            broker.guard.require(conn, command, first, need, ip=command.ext.get(CALLERS_IP, "")[:64])
