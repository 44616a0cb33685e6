"""The exemptions of the pages `selection`, `route` and `bad_input`."""

from __future__ import annotations

import trmq_specs.history as h
from unit.clauses.edges import Edge, cluster, each, fault, final_read, master, pause, restart, send, slave, stop, timeline


def failed_send(*more, status="FAILED", chosen=False):
    """The send begins at 500 s."""
    return timeline(cluster(), h.SendAttempted("m", "p", "a", 0, at=500), h.SendFinished("m", status, 500, chosen, 500.5), *more)


def one_master_down(*more, **outcome):
    return failed_send(stop("kill", 490), *more, **outcome)


def one_name_server_down(*more, **outcome):
    return failed_send(h.NameServerStarted("n1"), h.NameServerStarted("n2"), stop("kill", 1, "n1"), *more, **outcome)


def attempt(*, bad="", **fields):
    return h.SendAttempted("m", "p", "a", 0, writable={"a": 1, "b": 1}, bad=frozenset(bad), **fields)


def same_broker(*more, **fields):
    return timeline(attempt(), attempt(**fields), *more)


def bad_first(*, bad="a", at=0):
    return [attempt(bad=bad, at=at), h.SendFinished("m", "OK", 0, at=2)]


def registered(at, address="a0", broker_id=0, link="first"):
    return h.BrokerRegistered("a", broker_id, address, link=link, timeout_s=9999, at=at)


def still_listed(*more):
    """At 100 s the route names a0 as the master."""
    return timeline(h.RouteSeen("T", {"a": {0: "a0"}}, at=100), *more)


def displaced(link_lost_at):
    return still_listed(registered(1), registered(2, link="second"), h.BrokerLinkLost("second", link_lost_at))


def unlisted(*more):
    """The route names a0 at 100 s. That master starts again at 200 s, and is missing at 500 s."""
    again = [master(at=200), registered(200)]
    return still_listed(h.NameServerStarted(""), cluster(), registered(60), again, h.RouteSeen("T", {}, at=500), *more)


def deleted(topic="T"):
    return h.TopicDeleted(topic, "a", 50, 50)


def created(at):
    return h.TopicCreated("T", "a", 1, at)


def two_masters(*more):
    return timeline(cluster(), master("a1", 10), send(100), *more)


def bad_input(due, *more):
    return timeline(h.BadInputReceived(1, "a0", "clients", "junk", due, 100), final_read(500), *more)


def exits(*more):
    return bad_input("answer", h.Disconnected(1, 100), h.ServerExited("a0", 100), *more)


def unserved(*more):
    return timeline(h.NeighbourServed("a0", "clients", 100, False, 102), *more)


EDGES = [
    Edge("P-Q-1", "the other broker is bad", same_broker(bad="b"), same_broker()),
    Edge("P-Q-1", "a named queue", same_broker(chosen=True), same_broker()),
    Edge("P-Q-1", "a retry in the group", same_broker(h.ProducerStays("p", 9)), same_broker(h.ProducerStays("other", 9))),
    Edge("P-Q-2", "all are bad", bad_first(bad="ab"), bad_first(bad="a")),
    Edge("P-Q-2", "the send has waited", bad_first(at=1), bad_first(at=0)),
    Edge("P-Q-3", "160 s of silence", failed_send(stop("power", 341)), failed_send(stop("power", 339))),
    Edge(
        "P-Q-3",
        "the other master has not returned",
        one_master_down(restart("power", 499.2, "b0")),
        one_master_down(restart("power", 498, "b0")),
    ),
    Edge("P-Q-3", "a stop soon after a return", one_master_down(restart("power", 455)), one_master_down(restart("power", 453))),
    Edge("P-Q-3", "a lasting fault", one_master_down(fault("cut", 1, 501, "b0")), one_master_down(fault("cut", 1, 499, "b0"))),
    Edge("P-Q-3", "a stop ends a pause", one_master_down(h.NodePaused("b0", 1)), one_master_down(h.NodePaused("a0", 1))),
    Edge("P-Q-3", "a fixed queue", one_master_down(chosen=True), one_master_down()),
    Edge(
        "P-Q-3",
        "a retry in the group",
        one_master_down(h.ProducerStays("p", 9), status="UNKNOWN"),
        one_master_down(h.ProducerStays("p", 9)),
    ),
    Edge(
        "P-RT-1",
        "5 s after the connection",
        still_listed(registered(1), h.BrokerLinkLost("first", 96)),
        still_listed(registered(1), h.BrokerLinkLost("first", 94)),
    ),
    Edge(
        "P-RT-2",
        "5 s after the connection",
        still_listed(registered(1), h.BrokerLinkLost("first", 96)),
        still_listed(registered(1), h.BrokerLinkLost("first", 94)),
    ),
    Edge("P-RT-1", "a registration that was cut short", displaced(link_lost_at=2), displaced(link_lost_at=3)),
    Edge("P-RT-2", "a registration that was cut short", displaced(link_lost_at=2), displaced(link_lost_at=3)),
    Edge(
        "P-RT-1",
        "a slave stands in",
        still_listed(registered(1, broker_id=1)),
        still_listed(registered(1, broker_id=1), registered(2, "a1")),
    ),
    Edge(
        "P-RT-3",
        "a holder that is gone",
        still_listed(registered(1, "a1"), h.BrokerLinkLost("first", 99)),
        still_listed(registered(1, "a1"), h.BrokerLinkLost("first", 101)),
    ),
    Edge("P-RT-4", "a deleted topic", unlisted(deleted(), created(436)), unlisted(deleted(), created(434))),
    Edge("P-RT-5", "a deleted topic", unlisted(deleted(), created(436)), unlisted(deleted(), created(434))),
    Edge("P-RT-8", "a deleted topic", unlisted(deleted(), created(436)), unlisted(deleted(), created(434))),
    Edge("P-RT-4", "a lost disk", unlisted(restart("disk", 50), created(436)), unlisted(restart("disk", 50), created(434))),
    Edge("P-RT-5", "a lost disk", unlisted(restart("disk", 50), created(436)), unlisted(restart("disk", 50), created(434))),
    Edge("P-RT-8", "a lost disk", unlisted(restart("disk", 50), created(436)), unlisted(restart("disk", 50), created(434))),
    Edge("P-RT-4", "the master's disk", unlisted(restart("disk", 50)), unlisted(restart("disk", 50, "a1"))),
    Edge("P-RT-4", "that topic", unlisted(deleted()), unlisted(deleted("other"))),
    Edge("P-RT-4", "another master", unlisted(registered(300, "a1")), unlisted(registered(300))),
    Edge("P-RT-5", "another master", unlisted(registered(300, "a1")), unlisted(registered(300))),
    Edge("P-RT-5", "a lasting fault", unlisted(fault("cut", 1, 491)), unlisted(fault("cut", 1, 489))),
    Edge("P-RT-6", "a lasting fault", one_name_server_down(fault("cut", 1, 501)), one_name_server_down(fault("cut", 1, 499))),
    Edge("P-RT-6", "a fixed queue", one_name_server_down(chosen=True), one_name_server_down()),
    Edge("P-RT-7", "a lasting fault", two_masters(fault("cut", 1, 91)), two_masters(fault("cut", 1, 89))),
    Edge("P-RT-7", "a stop ends a pause", two_masters(h.NodePaused("a1", 11)), two_masters(h.NodePaused("a1", 1), stop("kill", 2, "a1"))),
    Edge("P-RT-8", "a lasting fault", unlisted(fault("cut", 1, 301)), unlisted(fault("cut", 1, 299))),
    Edge("P-RT-8", "a name server's start", unlisted(h.NameServerStarted("", 301)), unlisted(h.NameServerStarted("", 299))),
    Edge("P-Q-3", "not a wrong clock", one_master_down(fault("cut", 1, 999)), one_master_down(fault("jump", 1, 999))),
    Edge("P-RT-5", "not another group", unlisted(fault("cut", 1, 999, "names")), unlisted(fault("cut", 1, 999, "b0"))),
    Edge("P-RT-6", "not a wrong clock", one_name_server_down(fault("cut", 1, 999)), one_name_server_down(fault("jump", 1, 999))),
    Edge("P-RT-7", "not another group", two_masters(fault("cut", 1, 999, "names")), two_masters(fault("cut", 1, 999, "b0"))),
    Edge("P-RT-8", "not another group", unlisted(fault("cut", 1, 999, "names")), unlisted(fault("cut", 1, 999, "b0"))),
    Edge("P-STR-1", "a pause", bad_input("end", pause(90, 101)), bad_input("end", pause(90, 99))),
    Edge("P-STR-2", "a stop", bad_input("half", restart("kill", 101)), bad_input("half", restart("kill", 98))),
    Edge("P-STR-2", "the next scan", bad_input("half", h.Disconnected(1, 167)), bad_input("half", h.Disconnected(1, 169))),
    Edge(
        "P-STR-3",
        "a change of role",
        bad_input("answer", h.RoleChangeRequested("a0", 98)),
        bad_input("answer", h.RoleChangeRequested("a0", 98), slave("a0", 99)),
    ),
    Edge("P-STR-3", "15 s after a failed disk", exits(fault("sync-fails", 1, 86)), exits(fault("sync-fails", 1, 84))),
    Edge("P-STR-4", "15 s after a failed disk", exits(fault("sync-fails", 1, 86)), exits(fault("sync-fails", 1, 84))),
    Edge("P-STR-4", "a clogged node", unserved(fault("clog", 1, 101)), unserved(fault("clog", 1, 99))),
    Edge("P-STR-4", "a restart", unserved(restart("kill", 100)), unserved(restart("kill", 98))),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
