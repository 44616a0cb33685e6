"""What each broker group owes after the faults, in any mode. Most clauses would hold for a group that never takes a message again."""

from __future__ import annotations

import trio

from trmq.wire.codes import RequestCode, ResponseCode
from trmq_lab.group_clients.clients import SEND, Clients
from trmq_lab.testbed.mending import logs_are_equal
from trmq_lab.testbed.servers import Servers
from trmq_specs.elections import HEALS_S


async def takes_a_send(servers: Servers, clients: Clients) -> bool:
    """Whether the master answers SEND_OK in time. The history does not get this send."""
    with trio.move_on_after(HEALS_S):
        while True:
            for master in servers.masters():
                answer = await clients.ask(master, RequestCode.SEND_MESSAGE_V2, SEND, clients.new_body())
                if answer is not None and answer.code == ResponseCode.SUCCESS:
                    return True
            await trio.sleep(1)
    return False


def logs_agree(servers: Servers) -> bool:
    """Whether the serving brokers have the same bytes in the part of the log that all have."""
    return logs_are_equal(servers.serving)


async def check_up(servers: Servers, clients: Clients) -> None:
    """Adds what is wrong with a healed group to its `failures`."""
    if not await takes_a_send(servers, clients):
        servers.failures.append(f"the healed group {servers.name} answers no send with SEND_OK")
    if not logs_agree(servers):
        servers.failures.append(f"the brokers of the healed group {servers.name} have different logs")
