"""Sends the messages that a forced switch has lost from the tail files of the former voters to the master.

The tails are read twice: to choose the records (`wire.lost_messages`), and to send them. A tail counts as open until the master has
acknowledged all records. Then it is *settled*.

Nothing is sent or given up while a broker is missing: one tail may have a timer whose recall is only in another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

import attrs

from trmq.client.core.instance import Instance
from trmq.client.core.proxied import FROM_INSIDE
from trmq.common.generations import generation_of
from trmq.errors import ConfigError, ConnectionLost, CorruptRecord, RemoteRefused, RequestTimeout
from trmq.message import StoredMessage
from trmq.runtime.signals import paced
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.sites import SiteState
from trmq.wire.codes import RequestCode, is_unknown_request
from trmq.wire.frame import FRAME_BYTES_MAX
from trmq.wire.lost_messages import LostMessages, destination, is_recall
from trmq.wire.tails import PAGE_BYTES, PAGE_RECORDS, PIECE_BYTES, PRESENT, STORED, ForcedTail, ForcedTailList, TailReader, Verdicts

from .admin import Admin

ANSWER_S = 30.0
HEADER_BYTES = 2048
"""The room for a request's header in a frame."""


@attrs.define
class Report:
    """What a run has done, or what a dry run would do."""

    sent: int = 0
    present: int = 0
    """The master had these messages already."""
    given_up: int = 0
    """The number of messages that were given up, at the broker that had the most."""
    refused: Counter[str] = attrs.Factory(Counter)
    """The number of messages that were not stored, by reason."""
    problems: list[str] = attrs.Factory(list)
    """Missing brokers, and damaged files."""

    @property
    def is_complete(self) -> bool:
        return not self.refused and not self.problems


class Source(NamedTuple):
    """One tail file, and the address of the broker that has it."""

    address: str
    tail: ForcedTail

    @property
    def positions(self) -> range:
        """The position of each piece in which the tail is read."""
        return range(0, self.tail.end - self.tail.start, PIECE_BYTES)


async def resend(
    admin: Admin, group: str, *, without: Collection[str] = (), dry_run: bool = False, progress: Callable[[str], None] = lambda text: None
) -> Report:
    """Send the lost messages in the tails of the broker group `group` to its master, and then settle the tails.

    No tail is settled in a dry run, or if a message was refused. A damaged tail stays open. `without` has the ids of the brokers that are
    gone for good.

    Raises a `TrmqError` if a broker fails meanwhile. Nothing is lost then, and the call can be repeated.
    """
    report = Report()
    instance = admin._instance
    master = next((one.address for one in await admin.cluster(own_addresses=True) if (one.broker_name, one.broker_id) == (group, 0)), None)
    if not (sources := await _sources(admin, group, without, report)):
        return report
    if master is None:
        raise ConfigError(f"no master of {group} is registered: repeat this when `trmq ha status` shows one")
    frame_bytes_max = int((await admin.broker_config(master)).get("frameBytesMax", FRAME_BYTES_MAX))
    run = _Run(instance, master, frame_bytes_max - HEADER_BYTES, dry_run, report, progress)
    numbers = [await run.scan(source) for source in sources]
    chosen = run.lost.chosen()
    for source, own in zip(sources, numbers, strict=True):
        await run.send(source, own.start, chosen.intersection(own))
    if not dry_run and not report.refused:
        await _settle(instance, [source for source in sources if source not in run.damaged], given_up=False)
    return report


async def give_up(admin: Admin, group: str, *, without: Collection[str] = (), dry_run: bool = False) -> Report:
    """Settle the tails of the broker group `group` without sending their messages. The files stay."""
    report = Report()
    counts = Counter[str]()
    sources = await _sources(admin, group, without, report)
    for address, tail in sources:
        counts[address] += tail.messages
    report.given_up = max(counts.values(), default=0)
    if not dry_run:
        await _settle(admin._instance, sources, given_up=True)
    return report


async def _sources(admin: Admin, group: str, without: Collection[str], report: Report) -> list[Source]:
    """Ask the group's brokers for their tails. While a broker is missing, this adds a problem to `report` and returns [].

    The tails are in log order. Of the tails with the same start, the longest is first.
    """
    addresses = {one.address for one in await admin.cluster(own_addresses=True, with_standbys=True) if one.broker_name == group}
    if admin._instance.proxied.has_proxy:
        raise ConfigError(
            "nothing is resent: the messages that the forced switch has lost are still on the former voters, but these are standbys now, "
            f"and standbys cannot be reached through the proxy: {FROM_INSIDE}"
        )
    if not addresses:
        raise ConfigError(f"no broker of a group {group} is registered: `trmq ha status` shows the groups")
    # The states are read before the tails. A broker saves its tail before it rejoins, so one that has rejoined lists its tail below.
    states = (await admin.sites.states(group))[group]
    sources = list[Source]()
    silent = list[str]()
    for address in sorted(addresses.union(states)):
        try:
            answer = await admin._instance.ask(address, RequestCode.TRMQ_LIST_TAILS)
            sources += [Source(address, tail) for tail in decode_body(answer.body, ForcedTailList).tails]
        except (ConnectionLost, RequestTimeout) as error:
            states.pop(address, None)
            silent.append(f"the broker at {address} may have more lost messages, but does not answer ({error}): repeat this when it runs")
        except RemoteRefused as error:
            if not is_unknown_request(error.code, error.remark):
                raise
    if not any(state.generation for state in states.values()):
        report.problems += silent
    elif (missing := _missing(states.values())).difference(without):
        awaited = ", ".join(sorted(missing.difference(without)))
        ids = ",".join(sorted(missing))
        remedy = f"repeat this when they follow the master, or with `--without {ids}` if their data is lost permanently"
        report.problems.append(f"brokers that have not rejoined may have more lost messages ({awaited}): {remedy}")
    return [] if report.problems else sorted(sources, key=lambda source: (source.tail.start, -source.tail.end))


def _missing(states: Collection[SiteState]) -> set[str]:
    """The group's brokers that did not answer, or whose lost messages may still be in their logs."""
    best = max(states, key=lambda state: (state.generation, state.last_epoch, state.member == state.master))
    following = {*best.voters, *best.connected_standbys}
    rejoined = {one.member for one in states if one.member in following or generation_of(one.last_epoch) == best.generation}
    return {*best.voters, *best.standbys} - rejoined


async def _settle(instance: Instance, sources: list[Source], *, given_up: bool) -> None:
    """Tell the brokers that these tails are resent, or `given_up`.

    The longest is settled last. If an interruption left only a shorter one, the next run could see a timer without its recall.
    """
    for address, tail in sorted(sources, key=lambda source: source.tail.end):
        await instance.ask(address, RequestCode.TRMQ_SETTLE_TAIL, {"name": tail.name, "givenUp": str(given_up).lower()}, timeout=ANSWER_S)


class _Entry(NamedTuple):
    """A record that waits to be sent, with the queue count of its topic. `is_message` is false for the recall of a timer."""

    record: bytes
    queue_count: int
    is_message: bool


@attrs.define
class _Run:
    """One run of `resend`. It scans all tails first, and then sends the chosen records in *pages*: one page in each request.

    The records are numbered through all tails, in the order of the scan.
    """

    instance: Instance
    master: str
    body_bytes_max: int
    dry_run: bool
    report: Report
    progress: Callable[[str], None]
    lost: LostMessages = attrs.Factory(LostMessages)
    damaged: list[Source] = attrs.Factory(list)
    page: list[_Entry] = attrs.Factory(list)
    page_bytes: int = 0
    tail_start: int = 0

    async def _read(self, source: Source, reader: TailReader, position: int) -> Iterator[tuple[bytes, StoredMessage]]:
        """Fetch one piece of a tail. Returns the records that it completes, each as bytes and decoded."""
        fields = {"name": source.tail.name, "position": str(position)}
        return reader.feed(bytes((await self.instance.ask(source.address, RequestCode.TRMQ_READ_TAIL, fields, timeout=ANSWER_S)).body))

    async def scan(self, source: Source) -> range:
        """Give each record of a tail to `lost`, and return the numbers of these records. Damage ends the scan, and is reported."""
        reader = TailReader()
        first = self.lost.taken
        self.lost.begin_tail()
        try:
            for position in source.positions:
                self.progress(f"reading the lost messages of {source.address}: {position >> 20:,} MiB")
                async for _, message in paced(await self._read(source, reader, position)):
                    self.lost.take(message)
            if reader.position < source.positions.stop:
                raise CorruptRecord("the file ends too early")
        except CorruptRecord as error:
            self.damaged.append(source)
            where = f"{source.tail.name} at {source.address} is damaged from byte {reader.position} on ({error})"
            self.report.problems.append(
                f"{where}: the remaining messages can come only from another broker's tail file, so resend from the other brokers first, "
                "and then give up the rest of this file with --give-up"
            )
        return range(first, self.lost.taken)

    async def send(self, source: Source, number: int, wanted: set[int]) -> None:
        """Read a tail again, and send the records whose numbers are `wanted`. `number` is that of the tail's first record.

        The reading ends at the last wanted record, and so before any damage. This empties `wanted`.
        """
        reader = TailReader()
        positions = iter(source.positions)
        self.tail_start = source.tail.start
        while wanted:
            async for record, message in paced(await self._read(source, reader, next(positions))):
                if number in wanted:
                    wanted.remove(number)
                    await self._add(record, message)
                number += 1
                if not wanted:
                    break
        while self.page:
            await self._send_page()

    async def _add(self, record: bytes, message: StoredMessage) -> None:
        """Add a record to the page, after sending the page if it is full. A record that fits into no request counts as refused."""
        queue = destination(message)
        assert queue is not None
        if len(record) > self.body_bytes_max:
            self.report.refused[f"they are too large for a request to topic {queue[0]}: raise the master's frameBytesMax"] += 1
            return
        while self.page and (len(self.page) == PAGE_RECORDS or self.page_bytes + len(record) > min(PAGE_BYTES, self.body_bytes_max)):
            await self._send_page()
        self.page.append(_Entry(record, self.lost.queue_counts[queue[0]], not is_recall(message)))
        self.page_bytes += len(record)

    async def _send_page(self) -> None:
        """Send the page to the master, and count its verdicts. Records that get no verdict stay in the page.

        Only one request is in flight at a time, which keeps the order.
        """
        report = self.report
        body = b"".join(one.record for one in self.page)
        fields = {"queueCounts": ",".join(str(one.queue_count) for one in self.page), "dryRun": str(self.dry_run).lower()}
        fields["tailStart"] = str(self.tail_start)
        answer = await self.instance.ask(self.master, RequestCode.TRMQ_RESEND_RECORDS, fields, body, timeout=ANSWER_S)
        for verdict in decode_body(answer.body, Verdicts).verdicts:
            entry = self.page.pop(0)
            self.page_bytes -= len(entry.record)
            if verdict == STORED:
                report.sent += entry.is_message
            elif verdict == PRESENT:
                report.present += entry.is_message
            else:
                report.refused[verdict] += 1
        self.progress(f"{report.sent + report.present:,} of {self.lost.count:,} messages")
