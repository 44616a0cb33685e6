"""Serves a *marked* send: one that may reach the broker group twice, and says so in its remark (`wire.repeat`). It is stored only once.

A proxy or a client marks a repeat, and a former master marks a send that it forwards. If the log already has a record of the send (its
*first copy*), the send is answered with the place of that record (`StoredSends`). Otherwise `send.py` stores it as usual.

A first copy has the same born time and content, and is in the queue that was asked. But a program may send the same message twice in one
millisecond, and both must be stored. So two more rules apply, except with `UNIQUE_MARK`:

* A repeat's mark names the record of an earlier send. A first copy lies behind that record.
* Each record stands for only one marked send of a connection, which *claims* it.

A send that a former master forwards was not stored there. So only a record of a repeat that has overtaken it can be its first copy.
The same holds for a late send on a connection that a proxy has left. Such a connection is *overtaken* (`dedup.origins`).

An *origin* is a connection on which the send may have come before, named by its born host.

Upholds P-ACK-1, P-FLUSH-1.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from itertools import islice
from zlib import crc32

import attrs
import trio
from msgspec.structs import astuple, replace

from trmq import message as names
from trmq.broker.base.commit.pending_acks import RetryCopyAnswer, SendAnswer
from trmq.broker.features.dedup.first_copies import FirstCopies, fingerprint
from trmq.broker.features.dedup.origins import Origins, Producers
from trmq.broker.features.dedup.stored_sends import Copies, StoredSends
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common.record import CRC_MASK
from trmq.errors import DiskFailed, MessageIllegal
from trmq.host import Address, WouldBlock
from trmq.message import DELAY, DLQ_PREFIX, RETRY_PREFIX, UNIQ_KEY, StoredMessage
from trmq.remoting import Answer, Connection, HandlerSteps
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.hand_over import FORWARDED_FROM
from trmq.wire.headers.send import SendMessage
from trmq.wire.names import INNER_PRODUCER_GROUP
from trmq.wire.repeat import FORWARDED_MARK, MARKS, REPEATED, UNIQUE_MARK, read_repeat_mark

FRESH_S = 0.1
"""After the index has read up to the log's end, the repeats of a connection use it for this long without another read. That is safe
because their first copies are older than the connection."""

# The most records, and bytes of their bodies, with which one message is compared. These candidates all have its born time, its keys and the
# checksum of its body.
COMPARED_MAX = 256
COMPARED_BYTES_MAX = 16 << 20

Unmarked = Callable[[Command, SendMessage], Answer]
"""Handles a send without a mark."""


@attrs.define(eq=False)
class Repeater:
    """The state of a connection with marked sends."""

    fresh_until: float = -math.inf
    """Until this Trio time, a repeat need not wait for the index to read the log's newest records."""
    last_opaque: int = -1
    """The request id of the latest repeat."""
    has_overtaken: bool = False
    """The connections that its repeats name have been noted as overtaken."""


def as_overtaken(connections: Origins, conn: Connection, command: Command) -> Command:
    """Give a send on an overtaken connection the mark that makes it look for the record of its repeat."""
    connections.expire(conn, trio.current_time())
    return command if (command.remark or "").startswith(MARKS) else replace(command, remark=FORWARDED_MARK)


class MarkedSend:
    """One attempt to serve a marked send.

    After `WouldBlock`, the handler runs again with a new object. So the send claims its records only in the last step.
    """

    def __init__(
        self, sends: StoredSends, index: FirstCopies, connections: Origins, conn: Connection, command: Command, header: SendMessage
    ) -> None:
        self._sends = sends
        self._index = index
        self._connections = connections
        self._conn = conn
        self._command = command
        self._header = header
        self._repeater = conn.state_of(Repeater)
        self._sender = self._repeater, hash(command.ext.get(FORWARDED_FROM))
        """Claims records: this connection, and for a forwarded send also the producer's connection to the former master."""
        self._is_repeat = (command.remark or "").startswith(REPEATED)
        self._is_unique = (command.remark or "").startswith(UNIQUE_MARK)
        self._start = 0
        """No first copy lies before this log offset."""
        self._rest_at = 0
        """Where the messages without a first copy begin in the body of a batch."""
        self._after: tuple[Address | None, int] = None, -1
        """The store host and the log offset of the record that the mark names."""
        self._origins = {hash(command.ext[FORWARDED_FROM])} if FORWARDED_FROM in command.ext else set()
        """The send's origins. Only their hashes are kept, because a client chooses the texts."""
        # A late send on an overtaken connection. Its repeat has named this connection as an origin, which identifies the repeat's record.
        if not self._is_repeat and not self._origins and conn in connections.overtaken:
            self._origins.add(hash(conn.born_host.hex()))

    def steps(
        self, messages: Iterator[PutRequest], store: Unmarked, check_replicas: Callable[[], None], producers: Producers
    ) -> HandlerSteps:
        """Answer with the first copies of the send's `messages`, and `store` those that have none."""
        if self._is_repeat:
            self._read_mark(producers if self._is_unique else ())
            self._wait_for_index()
            self._decode()
        copies = Copies()
        yield from copies.collect(messages, self._next_copy)
        if copies.missing is None:
            answer = self._first_answer(copies, check_replicas)
        else:
            # The broker may have chosen the queue of the first messages.
            header = self._header if copies.first is None else replace(self._header, queue_id=copies.first.queue_id)
            rest = replace(self._command, remark=None, body=self._command.body[self._rest_at :])
            answer = copies.complete((yield from self._store(copies.missing, store(rest, header))))
        self._index.claim(self._sender, _log_offsets(answer))
        return answer

    def _next_copy(self, sent: PutRequest, copies: Copies) -> StoredMessage | None:
        """Find the first copy of the send's next message. If there is one, move `_start` and `_rest_at` past that message."""
        if (stored := self._find(sent)) is not None:
            if copies.first is None:
                # The index may know only the first record of a batch so far. Make the others candidates too.
                self._decode()
            self._start = stored.phy_offset + 1
            self._rest_at += int.from_bytes(self._command.body[self._rest_at : self._rest_at + 4])  # each part begins with its size
        return stored

    def _read_mark(self, producers: Producers) -> None:
        """Take the origins and the start of the search from a repeat's mark. Raises `WouldBlock`."""
        after, origins = read_repeat_mark(self._command.remark or "")
        self._origins.update(map(hash, origins))
        if not self._repeater.has_overtaken and FORWARDED_FROM not in self._command.ext:
            self._overtake(origins, producers)
        with suppress(MessageIllegal):  # the mark names no record
            self._after = store_host, phy = names.decode_message_id(after)
            # If a failover has lost that record, its offset says nothing about the records of later masters.
            if self._index.store_host(phy) == store_host:
                self._start = phy + 1

    def _overtake(self, origins: list[str], producers: Producers) -> None:
        """Note the connections that the mark names as overtaken. Raises `WouldBlock` while one of them has a handler between two steps.

        Once for each connection is enough, because all its repeats name the same origins.
        """
        self._repeater.has_overtaken = True
        overtaken = self._connections.overtake(origins, self._conn, trio.current_time(), producers)
        # A large batch that has begun its steps there does not look for a repeat's record. So this repeat waits until it is stored.
        begun = [conn.steps for conn in overtaken if conn.steps]

        async def ended() -> None:
            for steps in begun:
                await steps.fewer_than(1)

        if begun:
            raise WouldBlock(ended)

    def _wait_for_index(self) -> None:
        """Raise `WouldBlock` unless the index covers the part of the log in which the first copy can be."""
        repeater = self._repeater
        now = trio.current_time()
        follows_a_repeat = self._command.opaque - repeater.last_opaque in (0, 1)
        repeater.last_opaque = self._command.opaque
        # The first try may have come on this very connection, after the index has last read the log's end. So it must read again.
        if self._is_unique and not follows_a_repeat:
            repeater.fresh_until = -math.inf
        if now > repeater.fresh_until or not self._index.reaches(self._start):
            raise WouldBlock(self._cover)
        repeater.fresh_until = min(repeater.fresh_until, now + FRESH_S)

    async def _cover(self) -> None:
        """Write the appended records, and let the index read the log from `_start` to its end."""
        await self._sends.commit_appended()
        try:
            await self._index.cover(self._start)
        except DiskFailed as error:
            self._sends.stop(error)
            return
        # `FRESH_S` begins when the handler runs again, however late that is.
        self._repeater.fresh_until = math.inf

    def _decode(self) -> None:
        """Make the records with this send's born time candidates of the index. Raises `WouldBlock`."""
        self._index.decode(self._header.born_timestamp, self._sends.commit_appended)

    def _fingerprint(self, record: PutRequest) -> int:
        properties = record.properties
        return fingerprint(self._header.born_timestamp, crc32(record.body) & CRC_MASK, properties.get(UNIQ_KEY, ""), properties)

    def _find(self, record: PutRequest) -> StoredMessage | None:
        """The first copy of this message, or None. Raises `WouldBlock`."""
        claimant = None if self._is_unique else self._sender
        candidates = self._index.candidates(self._fingerprint(record), claimant, self._start, only_of_repeats=not self._is_repeat)
        for phy in islice(candidates, min(COMPARED_MAX, 1 + COMPARED_BYTES_MAX // (1 + len(record.body)))):
            for form in _forms(record):
                stored = self._sends.record_of(form, phy, same_try=True)
                if stored is not None and self._is_from_sender(stored, form):
                    return stored
        return None

    def _is_from_sender(self, stored: StoredMessage, record: PutRequest) -> bool:
        """Whether a record with equal content comes from this send, and not from an earlier send or from another producer."""
        store_host, phy = self._after
        if stored.store_host == store_host and stored.phy_offset <= phy:
            return False
        if UNIQ_KEY in record.properties:
            return True
        # The messages of Go's batches have no UNIQ_KEY. Taking the equal message of another producer for the first copy would lose this
        # one. So its connection must identify it; otherwise a duplicate is the lesser harm.
        born_host = hash(names.encode_host(stored.born_host).hex())
        return born_host in self._origins or not self._origins.isdisjoint(self._index.origins(stored.phy_offset))

    def _store(self, record: PutRequest, answer: Answer) -> Generator[None, None, SendAnswer]:
        """Run the remaining steps of the ordinary handler's `answer`, and enter the new records into the index.

        `record` is the first message that the handler stores.
        """
        while isinstance(answer, Generator):
            yield
            # Another try of this large batch was stored between two steps. Begin again, and so find its records instead of storing them
            # twice.
            if self._find(record) is not None:
                raise WouldBlock(trio.lowlevel.checkpoint)
            try:
                next(answer)
            except StopIteration as end:
                answer = end.value
        assert isinstance(answer, SendAnswer)
        printed = self._fingerprint(record)
        origins = frozenset(self._origins)
        self._index.appended(self._header.born_timestamp, printed, _log_offsets(answer), origins, by_repeat=self._is_repeat)
        return answer

    def _first_answer(self, copies: Copies, check_replicas: Callable[[], None]) -> SendAnswer:
        """The answer to a send whose messages all have a first copy. It waits for flush and slaves if a new send would."""
        header = self._header
        is_retry_copy = header.topic.startswith(RETRY_PREFIX) and header.producer_group == INNER_PRODUCER_GROUP
        waits = is_retry_copy or names.property_of(header.properties or "", names.WAIT) != "false"
        if waits:
            check_replicas()
        is_batch = bool(header.batch) or self._command.code == RequestCode.SEND_BATCH_MESSAGE
        answer = self._sends.answer(self._command, copies, is_batch=is_batch, waits=waits)
        return RetryCopyAnswer(*astuple(answer)) if is_retry_copy else answer


def _log_offsets(answer: SendAnswer) -> list[int]:
    """The log offsets of the answer's records. Each is the last 16 hex digits of a message id."""
    return [int(one[-16:], 16) for one in answer.message_id.split(",")]


def _forms(record: PutRequest) -> Iterator[PutRequest]:
    """The forms in which a message may be stored: as it was sent, and for a retry topic also as a dead letter."""
    yield record
    if record.topic.startswith(RETRY_PREFIX):
        properties = {name: value for name, value in record.properties.items() if name != DELAY}
        yield replace(record, topic=DLQ_PREFIX + record.topic.removeprefix(RETRY_PREFIX), queue_id=0, properties=properties)
