"""`Resends`: lets one group pop a dead letter again.

A gRPC consumer pops only the topics that it subscribes to, and never its group's retry topic. But each pop of TOPIC also reads
`%RETRY%GROUP+TOPIC`, as in Apache's broker. No client can send there, so `trmq dlq resend` sends to the group's retry topic, with the
property `FOR_POPS`. Apache's other name, `%RETRY%GROUP_TOPIC`, may be the retry topic of another group.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from trmq.broker.base.master_work import with_room
from trmq.broker.features.feature import BrokerServices
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.errors import MessageIllegal, RemoteProtocolError
from trmq.message import RETRY_PREFIX, RETRY_TOPIC, RETRY_TOPIC_BYTES_MAX
from trmq.runtime.signals import Signal
from trmq.wire.codes import ResponseCode
from trmq.wire.fate import FOR_POPS
from trmq.wire.pop import RETRY_V2, real_topic

from .journal import Span
from .progress import Place


class Resends:
    """Redirects resent dead letters to the retry topic that pops read, and wakes the held pops.

    The three functions come from `Pops`. `settle` commits the appended records and waits until they are visible, `wake` lets the held
    pops look again, and `note` adds spans to the journal.
    """

    def __init__(
        self,
        broker: BrokerServices,
        settle: Callable[[], Awaitable[None]],
        wake: Callable[[Place], None],
        note: Callable[[list[Span]], None],
    ) -> None:
        self._broker = broker
        self._settle = settle
        self._wake = wake
        self._note = note
        self._unannounced: dict[Place, None] = {}
        """The queues that have got a message, and whose held pops `run` has not woken yet."""
        self._came = Signal()

    def moved(self, request: PutRequest) -> PutRequest:
        """The message for the queue that the group's pops read. Raises `WouldBlock`, `MessageIllegal` or `RemoteProtocolError`."""
        broker = self._broker
        group = request.topic.removeprefix(RETRY_PREFIX)
        origin = request.properties.get(RETRY_TOPIC, "")
        if origin.startswith(RETRY_PREFIX) or broker.offsets.since_ms(group, origin) is None:
            raise MessageIllegal(f"group {group} has not popped topic {origin[:255]!r} at this broker: start a consumer of the group")
        return self.for_pops(request, group, origin)

    def for_pops(self, request: PutRequest, group: str, origin: str) -> PutRequest:
        """Like `moved`, but also for a topic `origin` that the group has not popped yet.

        It creates the retry topic and the group's offset in it, if they are missing.
        """
        broker = self._broker
        place = Place(group, real_topic(origin, group, RETRY_V2), 0)
        if len(place.topic) > RETRY_TOPIC_BYTES_MAX:
            raise MessageIllegal(
                f"the names of group {group} and topic {origin} are too long for one retry topic: resend the message to that topic "
                "itself, not to the group's retry topic"
            )
        if broker.topics.full and place.topic not in broker.topics:
            raise RemoteProtocolError(
                f"the topic {place.topic} cannot be created, because the broker has reached autoCreateTopicMax: delete unused topics, or "
                "raise that setting",
                ResponseCode.SYSTEM_ERROR,
            )
        start = broker.store.open_queue_nowait(place.topic, 0).next_offset
        if broker.offsets.query(*place) is None:  # earlier messages there are those of a deleted group with this name
            self._note([Span(place, start, start, anew=True)])
            if not broker.offsets.commit(*place, start):
                raise RemoteProtocolError(
                    "there is no room for more consumer offsets, because the broker limits their number: delete unused groups",
                    ResponseCode.SYSTEM_BUSY,
                )
        broker.topics.create(place.topic, 1)
        self._unannounced[place] = None
        self._came.set()
        properties = {name: value for name, value in request.properties.items() if name not in (FOR_POPS, RETRY_TOPIC)}
        return replace(request, topic=place.topic, queue_id=0, properties=properties)

    async def run(self) -> None:
        """Wake the held pops, which wait only for their own topic. Never returns."""
        while True:
            await self._came.wait()
            places = self._unannounced
            self._unannounced = {}
            await with_room(self._settle)
            for place in places:
                self._wake(place)
