"""The exemptions of the clauses about clients that leave a failover to the proxy."""

from __future__ import annotations

from trmq_specs import proxy
from trmq_specs.proxy import MasterListed
from unit.clauses.edges import Edge, each, fault, stop, timeline

KILL = stop("kill", 100)
FAILED_SEND = proxy.TryEnded("m", 101, 104, None, "no answer")
HARMS = [
    ("P-PXY-5", "a send", FAILED_SEND),
    ("P-PXY-5", "a connection", proxy.ConnectionEnded(104)),
    ("P-PXY-8", "a member", proxy.MembersTold(103, 104, is_member=False)),
    ("P-PXY-8", "a delivery", proxy.TryEnded("m", 102, 103, 0)),
]


def answered_without_a_broker(timeout_s):
    request = proxy.RequestRead(1, "send", False, 100, timeout_s)
    return [request, proxy.AnswerPassedOn(1, 105), proxy.BrokerAwaited(100, 110), proxy.LinkEnded(False, 0)]


def settled(at):
    return proxy.GroupSettled(at, "a", "a0", ("a0", "a1", "a2", "proxy"))


def failover(*more, strike=KILL, successor="a1", listed_at=102):
    return timeline(settled(10), strike, MasterListed(listed_at, successor), *more)


def edges_of_a_failover(clause, what, harm):
    def edge(exemption, inside, outside):
        return Edge(clause, f"{what}, {exemption}", timeline(inside, harm), timeline(outside, harm))

    last_moment = (harm.began if harm is FAILED_SEND else KILL.at) + proxy.LISTED_S
    earlier = stop("kill", 50, "a2")
    return [
        edge("a slow failover", failover(listed_at=last_moment + 0.1), failover(listed_at=last_moment - 0.1)),
        edge("an earlier fault", failover(earlier), failover(earlier, settled(60))),
        edge("a further fault", failover(stop("kill", 103, "proxy")), failover(stop("kill", 107, "proxy"))),
        edge("only its own group's fault", failover(stop("kill", 101, "a2")), failover(stop("kill", 101, "b0"))),
        edge("a further master", failover(MasterListed(103, "a2")), failover(MasterListed(103, "b1", "b"))),
        edge("another kind of fault", failover(strike=fault("disk-full", 100, 110)), failover(strike=fault("pause", 100, 110))),
        edge("the same master after a reboot", failover(strike=stop("power", 100), successor="a0"), failover(successor="a0")),
    ]


def pulled_after_the_first_ack(seconds):
    acks = [proxy.TryEnded("m", 99, 99, 0), proxy.TryEnded("n", 102, 103, 1)]
    return failover(acks, proxy.MessagesPulled(("n",), 103), proxy.MessagesPulled(("m",), 103 + seconds))


def stored(*offsets, ids, first=0):
    """One send of the same message for each offset."""
    sends = [event for offset in offsets for event in (proxy.TryBegan("m", 0, 1), proxy.TryEnded("m", 1, 2, offset))]
    return [*sends, proxy.QueueRead(first, tuple(ids))]


def overtaken(*, connection):
    return [proxy.TryBegan("m", 0, 1), proxy.TryBegan("n", connection, 2), proxy.QueueRead(0, ("n", "m"))]


def failed_with_the_list(how="kill", *, had_master=True, is_official=True, began=101):
    return [proxy.MachineWentDown(100, how, had_master), proxy.ApplicationSent("m", "list", is_official, began, "no answer")]


def delivered(at):
    return [proxy.MachineWentDown(100, "kill", True), proxy.ApplicationSent("m", "beside", True, 100, ""), proxy.ApplicationGot("m", at)]


EDGES = [
    *(edge for harm in HARMS for edge in edges_of_a_failover(*harm)),
    Edge(
        "P-PXY-5",
        "a long time without a master",
        failover(FAILED_SEND, MasterListed(100.5, ""), listed_at=103),
        failover(FAILED_SEND, MasterListed(100.7, ""), listed_at=103),
    ),
    Edge("P-PXY-6", "a second send", stored(0, None, ids="mm"), stored(0, ids="mm")),
    Edge("P-PXY-6", "no SEND_OK", stored(0, None, ids="m"), stored(0, 0, ids="m")),
    Edge("P-PXY-6", "a deleted record", stored(4, ids="", first=5), stored(5, ids="", first=5)),
    Edge("P-PXY-7", "another connection", overtaken(connection=1), overtaken(connection=0)),
    Edge("P-PXY-8", "the wait for the next master", pulled_after_the_first_ack(2.9), pulled_after_the_first_ack(3.1)),
    Edge("P-PXY-9", "a recent send", [proxy.SendPassedOn("m", 100, 102.9)], [proxy.SendPassedOn("m", 100, 103.1)]),
    Edge("P-PXY-10", "a longer timeout", answered_without_a_broker(timeout_s=6), answered_without_a_broker(timeout_s=4)),
    Edge("P-PXY-14", "the time for a delivery", delivered(104.9), delivered(105.1)),
    Edge("P-PXY-15", "no orderly stop", failed_with_the_list(), failed_with_the_list("stop")),
    Edge("P-PXY-16", "the master's machine", failed_with_the_list(), failed_with_the_list(had_master=False)),
    Edge("P-PXY-16", "an official client", failed_with_the_list(), failed_with_the_list(is_official=False)),
    Edge("P-PXY-16", "two polls", failed_with_the_list(began=169), failed_with_the_list(began=171)),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
