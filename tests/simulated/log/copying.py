"""A master store and a wire to a follower, for the tests of copying and truncation."""

from __future__ import annotations

from simulated.log.store_world import put
from trmq.log import StoreService

QUEUES = (("A", 0), ("A", 1), ("Bé", 0), ("SCHEDULE_TOPIC_XXXX", 2))


def more(service: StoreService, count: int, name: str = "m") -> None:
    for number in range(count):
        topic, queue_id = QUEUES[number * 7 % 4]
        delay = {"DELAY": "3"} if topic.startswith("SCHEDULE") else {}
        body = b"%s%d" % (name.encode(), number) * (1 + number % 9)
        put(service, topic, queue_id, body, KEYS=f"k{number}", TAGS=f"t{number % 3}", **delay)
        if number % 3 == 2:
            service.store.commit()
    service.store.commit()


async def starts(service: StoreService) -> list[int]:
    log = service.store.log
    found = []
    for segment in log.segments:
        at = segment.base
        while at + 91 < min(segment.end, log.max_phy):
            size, magic = (int.from_bytes(segment.file.read_at(at - segment.base + n, 4), "big") for n in (0, 4))
            if magic != 0xDAA320A7:
                break
            found.append(at)
            at += size
    return [*found, log.max_phy]
