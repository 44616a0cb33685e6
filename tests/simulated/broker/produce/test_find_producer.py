"""The broker finds a producer's connection by its client id."""

from __future__ import annotations

from trmq.broker.services.clients.registry import ClientMembership, Clients


def test_the_newest_connection_counts_and_nothing_stays_behind() -> None:
    clients = Clients[str]()
    for conn, client_id in ("old", "c"), ("new", "renamed"), ("new", "c"):
        clients.register_producer("p", ClientMembership(conn, client_id, "JAVA", 1, 0.0))
    clients.drop("old")
    assert (clients.find_producer("c"), clients.find_producer("renamed")) == ("new", None)
    clients.unregister_producer("p", "new")
    assert vars(clients) == vars(Clients[str]()) | {
        name: vars(clients)[name] for name in ("conflicts", "pullers", "on_producer", "on_variant", "on_member")
    }
