"""`BornTimes`: gives two sends of one message different born times.

A broker finds the first copy of a repeated send by its unique key and its born time. A program may send a prepared message twice within a
millisecond. With equal times, the record of the one send would pass for the first copy of the other.
"""

from __future__ import annotations

from trmq.client.core.instance import Instance


class BornTimes:
    """Hands out the born times of one client's sends."""

    def __init__(self, instance: Instance) -> None:
        self._wall_ms = instance.host.wall_ms
        self._now_ms = 0
        self._latest: dict[str, int] = {}
        """Unique key -> its last born time, unless that has passed."""

    def next_ms(self, unique_key: str) -> int:
        now_ms = self._wall_ms()
        if now_ms != self._now_ms:
            self._now_ms = now_ms
            self._latest = {key: born_ms for key, born_ms in self._latest.items() if born_ms >= now_ms}
        born_ms = self._latest[unique_key] = self._latest.get(unique_key, now_ms - 1) + 1
        return born_ms
