"""Seeded bugs for the page `proxy`."""

from __future__ import annotations

from collections.abc import Callable

from support.seeded import Patch, bug
from trmq.broker.features.dedup.first_copies import FirstCopies
from trmq.broker.services.write import admission
from trmq.broker.serving.handlers.consume import client
from trmq.errors import RemoteProtocolError
from trmq.relay import numbering, service, session
from trmq.relay.destination import Destination, Dialler
from trmq.relay.directory import Directory, Group, Patience
from trmq.relay.memberships import Memberships
from trmq.relay.session import RelaySession
from trmq.relay.treatments import TREATMENTS, Treatment
from trmq.relay.watch import Watch
from trmq.route.views import MASTER_ID
from trmq.wire.codes import RequestCode

RESTARTS = "a_group_is_added_and_servers_restart"
SESSION = "a_session_loses_its_brokers"


@bug("P-PXY-1", stories=("a_master_fails/cut_from_peers",))
def a_connection_waits_for_no_election(patch: Patch) -> None:
    patch.setattr(Group, "patience", lambda self, broker_id, now: Patience.NONE)


@bug("P-PXY-1", stories=("a_master_fails/power",))
def a_link_stays_at_a_former_master(patch: Patch) -> None:
    patch.setattr(Destination, "_move_kept_links", lambda self: None)


@bug("P-PXY-1", stories=("links_end_with_their_master",))
def a_client_reconnects_to_a_deposed_master(patch: Patch) -> None:
    patch.setattr(Dialler, "_doubt", lambda self, destination: None)


@bug("P-PXY-2", stories=(RESTARTS,))
def groups_are_numbered_in_the_order_of_their_names(patch: Patch) -> None:
    patch.setattr(numbering, "assign", lambda names, recorded, in_use: {name: number for number, name in enumerate(sorted(names))})


@bug("P-PXY-2", stories=("another_group_gets_the_addresses_of_a_dead_one",))
def a_port_follows_its_address_into_another_group(patch: Patch) -> None:
    patch.setattr(Directory, "is_of_another_group", lambda self, name, address: False)


@bug("P-PXY-3", stories=(RESTARTS,))
def a_proxy_ignores_the_recorded_numbers(patch: Patch) -> None:
    assign = numbering.assign
    patch.setattr(numbering, "assign", lambda names, recorded, in_use: assign(names, {}, in_use))


@bug("P-PXY-4", stories=("a_manual_master_dies",))
def no_slave_stands_in(patch: Patch) -> None:
    patch.setattr(Group, "addresses", lambda self, now: {MASTER_ID: self.master, **self.slaves})


@bug("P-PXY-5", stories=("no_client_retries/kill",))
def a_link_ends_with_its_master(patch: Patch) -> None:
    patch.setattr(RelaySession, "is_portable", False)


@bug("P-PXY-5", stories=("no_client_retries/pause",))
def an_open_send_is_not_repeated(patch: Patch) -> None:
    patch.setitem(TREATMENTS, RequestCode.SEND_MESSAGE_V2, Treatment.FAIL)


@bug("P-PXY-5", stories=("no_client_retries/cut_from_peers",))
def a_master_without_its_lease_refuses_a_send_for_good(patch: Patch) -> None:
    patch.setattr(admission, "MayNeedMaster", RemoteProtocolError)


@bug("P-PXY-6", stories=("answers_are_lost",))
def a_repeated_send_has_no_mark(patch: Patch) -> None:
    patch.setitem(TREATMENTS, RequestCode.SEND_MESSAGE_V2, Treatment.REPEAT)


@bug("P-PXY-6", stories=("answers_are_lost",))
def one_record_stands_for_two_equal_sends(patch: Patch) -> None:
    patch.setattr(FirstCopies, "claim", lambda *_: None)


def _before_a_move(patch: Patch, change: Callable[[RelaySession], object]) -> None:
    disconnected = RelaySession.disconnected

    def changed(self: RelaySession) -> None:
        change(self)
        disconnected(self)

    patch.setattr(RelaySession, "disconnected", changed)


@bug("P-PXY-7", stories=("no_client_retries/pause",))
def open_requests_are_repeated_backwards(patch: Patch) -> None:
    _before_a_move(patch, lambda self: setattr(self, "_open", dict(reversed(self._open.items()))))


@bug("P-PXY-8", stories=("no_client_retries/kill",))
def the_next_master_gets_no_heartbeat(patch: Patch) -> None:
    patch.setattr(Memberships, "requests", lambda self, now: [])


@bug("P-PXY-8", stories=("no_client_retries/pause",))
def a_held_pull_is_forgotten(patch: Patch) -> None:
    _before_a_move(patch, lambda self: self._polls.clear())


@bug("P-PXY-8", stories=("a_pull_just_before_the_first_ack",))
def a_pull_comes_before_the_first_commit(patch: Patch) -> None:
    patch.setattr(client, "FIRST_COMMIT_S", 0.0)


@bug("P-PXY-9", stories=("answers_are_lost_for_long",))
def a_request_is_never_given_up(patch: Patch) -> None:
    patch.setattr(session, "GIVEN_UP_S", 3600.0)
    patch.setattr(RelaySession, "_patience_s", lambda self, request: 3600.0)


@bug("P-PXY-10", stories=(SESSION,))
def a_given_up_request_gets_no_answer(patch: Patch) -> None:
    patch.setattr(RelaySession, "_answer", lambda self, request, answer: self._release(request))


@bug("P-PXY-11", stories=(SESSION,))
def an_operators_change_is_repeated(patch: Patch) -> None:
    patch.setitem(TREATMENTS, RequestCode.DELETE_TOPIC_IN_BROKER, Treatment.REPEAT)


@bug("P-PXY-12", stories=(SESSION,))
def each_slave_gets_pops(patch: Patch) -> None:
    patch.setattr(session, "POPS", frozenset())


@bug("P-PXY-13", stories=(SESSION,))
def questions_outlive_their_broker(patch: Patch) -> None:
    disconnected = RelaySession.disconnected

    def keeping(self: RelaySession) -> None:
        questions = self._questions
        disconnected(self)
        self._questions = questions

    patch.setattr(RelaySession, "disconnected", keeping)


@bug("P-PXY-14", stories=("the_masters_machine/power",))
def a_proxy_watches_one_name_server(patch: Patch) -> None:
    keep_polling = Watch._keep_polling

    async def only_the_first(self, server, due, scope):
        if server == self._names.addresses[0]:
            await keep_polling(self, server, due, scope)

    patch.setattr(Watch, "_keep_polling", only_the_first)


@bug("P-PXY-15", stories=("the_masters_machine/stop",))
def a_proxy_stops_at_once(patch: Patch) -> None:
    patch.setattr(service, "UNUSED_S", 0)


@bug("P-PXY-16", stories=("a_slaves_machine/kill",))
def a_route_names_the_proxy_that_gives_it(patch: Patch) -> None:
    patch.setattr(service, "route_addresses", lambda *arguments: {})


@bug("P-PXY-16", stories=("the_masters_machine/power",))
def a_proxy_passes_no_notice_on(patch: Patch) -> None:
    patch.setattr(service.Relay, "_tell_moved_masters", lambda self: None)


@bug("P-PXY-17", stories=("strangers_call_an_own_proxy",))
def an_own_proxy_takes_any_signature(patch: Patch) -> None:
    patch.setattr("trmq.grpc.access.is_grpc_signature", lambda secret, time, given: True)


@bug("P-PXY-17", stories=("strangers_call_an_own_proxy",))
def an_own_proxy_listens_anywhere(patch: Patch) -> None:
    patch.setattr("trmq.config.proxy.ProxyConfig.check_place", lambda self, is_on_loopback: None)
