"""Apache's slaves behind one ip, some of them with several connections. `Answers` leaves this out, because the count is not exact then."""

from __future__ import annotations

from property.decisions.drilled import Drilled, clauses_of
from trmq.replica.quorum import Quorum, Replicas
from trmq_specs.history import AckReceived, BrokerStarted, SendAnswered, SendReceived, SlaveConnected

MASTER = "a0"
LOG_END = 9


def share_an_ip(dice):
    """Each slave is connected. The master answers the last send that it takes for held."""
    slaves = ["a1", "a2", "a3"][: dice.randint(2, 3)]
    copies = dice.randint(2, 1 + len(slaves))
    replicas = Replicas()
    replicas.allow({"shared": len(slaves)})
    yield BrokerStarted(MASTER, "a", 0, "SYNC_MASTER", False, need=copies)
    yield SendReceived("m", MASTER)
    ends = {slave: dice.randint(0, LOG_END) for slave in slaves}
    for slave in slaves + dice.choices(slaves, k=dice.randint(1, 3)):
        session = dice.getrandbits(62)
        replicas.report(None, "shared", session, ends[slave])
        yield SlaveConnected(session, MASTER, slave)
        yield AckReceived(session, ends[slave], LOG_END)
    yield SendAnswered("m", MASTER, "OK", end=replicas.held(Quorum(copies)))


class PeerDrills(Drilled):
    ALWAYS = {"A slave with two connections counts once": ("P-ACK-1",)}
    CLAUSES = clauses_of(ALWAYS)
    DRILLS = (share_an_ip,) * 4
