"""Gives damaged places of a running broker's log up, when an operator asks for that."""

from __future__ import annotations

from contextlib import suppress

import trio

from trmq.broker.membership.failover.vote import configured_group
from trmq.broker.state.open_store import OpenStore
from trmq.errors import ConfigError, NotNow
from trmq.log.base.damage import Damaged, Place
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.placeholder import is_placeholder
from trmq.log.mending.giving_up import give_up, loss_at
from trmq.log.mending.loss import Loss
from trmq.log.mending.patch import Obsolete
from trmq.log.store import Store
from trmq.wire.damage import PLACES_MAX, QUEUES_MAX, GiveUp, GiveUpReport, LostPlace

from .log_repair import LogRepair
from .members import Copy

LOOK_UP_S = 120.0
"""A damaged queue may wait for the repair of the log, and that waits for the end of this request."""


async def list_places(opened: OpenStore) -> GiveUpReport:
    """Describe the places for which no copy was found."""
    store = opened.store
    lasting = sorted((place for place in store.log.damage.places if place.is_lasting and place.is_measured), key=lambda place: place.start)
    report = GiveUpReport()
    for place in lasting[:PLACES_MAX]:
        try:
            _check_room(store, place)
            loss = await _loss_at(store, place)
        except ConfigError as error:  # the other places can still be given up
            report.places.append(LostPlace(place.start, place.end, store.log.damage.describe(place), 0, 0, [], refusal=str(error)))
            continue
        queues = [str(run) for run in loss.runs[:QUEUES_MAX]]
        report.places.append(LostPlace(loss.start, loss.end, store.log.damage.describe(place), loss.messages, len(loss.runs), queues))
    return report


async def give_up_place(opened: OpenStore, repair: LogRepair, request: GiveUp) -> GiveUpReport:
    """Ask all members once more, and then give the place up. No other repair may run meanwhile. Raises `ConfigError` to refuse."""
    store = opened.store
    damage = store.log.damage
    start = request.start or 0
    end = request.end or 0
    place = next((place for place in damage.places if place.is_lasting and start <= place.start and place.end <= end), None)
    if place is None:
        return GiveUpReport(outcome="nothing is given up: the damaged part of the log was repaired or has changed meanwhile")
    try:
        if (refusals := await repair.attempt(place)) is None:
            return GiveUpReport(outcome="nothing is given up: another broker of the group has sent an intact copy")
        if not place.is_lasting:  # it was split
            return GiveUpReport(
                outcome="nothing is given up: another broker of the group has sent a copy of a part; repeat the command for the rest"
            )
        if not request.force:
            _check_all_answered(opened, refusals)
            _check_no_copy(place, refusals)
        return GiveUpReport(outcome=await _give_up(opened, place))
    except Obsolete:
        raise NotNow("the commit log has changed while the command ran: repeat the command") from None


def _check_room(store: Store, place: Place) -> None:
    """Raise `ConfigError` for a place whose repair only waits for room."""
    if place.lacks_room:
        raise ConfigError(f"{store.log.damage.describe(place)}, and its repair only waits for room: `trmq ha status` shows the remedy")


async def _loss_at(store: Store, place: Place) -> Loss:
    """The messages of a place. Raises `ConfigError` if the queues cannot tell them."""
    if place.end <= min(store.confirm, store.dispatched):
        with trio.move_on_after(LOOK_UP_S), suppress(Damaged, *UNUSABLE):
            return await loss_at(store.log, store.indexes, place)
    raise ConfigError(
        f"{store.log.damage.describe(place)}, and the consume queues do not show which messages were there: stop the broker, and run "
        "`trmq store give-up STORE`"
    )


def _check_all_answered(opened: OpenStore, refusals: list[Copy]) -> None:
    """Raise `ConfigError` if a member may still have a sound copy."""
    config = opened.broker.config
    others = max(opened.group_file.known.slaves, 1 if opened.broker.is_slave else 0)
    if config.enable_dleger_commit_log:
        others = len(configured_group(config).with_standbys) - 1
    # A member may be known under two addresses, and one of those may be this broker's.
    answered = len({copy.member for copy in refusals if copy.verdict != "silent"} - {opened.broker.public_address})
    others = max(others, answered + sum(copy.verdict == "silent" for copy in refusals))
    if any(copy.verdict == "unable" for copy in refusals):
        raise ConfigError(
            "nothing is given up: another broker of the group is Apache's or runs an earlier release, and cannot send its copy of the "
            "damaged records: make that broker the master and run `trmq store resync` here, or add --force to lose the records"
        )
    if answered < others:
        raise ConfigError(
            f"only {answered} of {others} other brokers of the group answer, and the rest may have an intact copy: start them, or add "
            "--force to lose the records"
        )


def _check_no_copy(place: Place, refusals: list[Copy]) -> None:
    """Raise `ConfigError` if a member that has answered may have records of the place."""
    for copy in refusals:
        if copy.verdict == "copy" and not is_placeholder(copy.records):
            raise ConfigError(
                f"nothing is given up: the broker at {copy.member} has intact records at the damaged offsets, but nothing proves that "
                "they belong to this broker's log: if the other broker's log has not diverged, make that broker the master and run `trmq "
                "store resync` here; or add --force to lose the records"
            )
        if copy.verdict == "damaged" and copy.damage_end < place.end:
            raise ConfigError(
                f"nothing is given up: the broker at {copy.member} has damage at these offsets too, but its damage ends earlier, so it "
                "may still send a part of the records: repeat the command in a minute, or add --force to lose the records"
            )


async def _give_up(opened: OpenStore, place: Place) -> str:
    store = opened.store
    log = store.log
    first = log.segments[0]
    if place.has_vanished and (place.start, place.end) == (first.base, first.end) and await opened.store_service.cleaner.drop_lost(first):
        return f"given up: the log now begins after {first.path}, because that file is missing; its messages are lost"
    path = await give_up(log, await _loss_at(store, place), store.now_ms())
    log.damage.remove(place)
    return (
        f"given up: {path} in the data directory keeps the damaged bytes; their records are discarded from the log, so consumers do not "
        "get them"
    )
