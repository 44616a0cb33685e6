"""UNIQ_KEY: the id that a producer gives a message before it sends it.

    ip 4|16 | pid, low 16 bits 2 | class-loader hash 4 | ms since the month began 4 | counter 2        in upper-case hex

Tools read the time from the key. In Java the month begins at local midnight. trmq uses midnight UTC, which needs no time zone. So a tool
may display a time that is wrong by some hours.
Source: ref:protocol#8.4; `MessageClientIDSetter`.
"""

from __future__ import annotations

import datetime
import ipaddress

from trmq.errors import LocalProtocolError

_DAY_MS = 86_400_000
_EPOCH = datetime.date(1970, 1, 1)


def month_start_ms(now_ms: int, months_later: int = 0) -> int:
    """When the UTC month of `now_ms` (or a later one) begins, ms since 1970."""
    today = _EPOCH + datetime.timedelta(days=now_ms // _DAY_MS)
    months = today.year * 12 + today.month - 1 + months_later
    return (datetime.date(months // 12, months % 12 + 1, 1) - _EPOCH).days * _DAY_MS


class UniqueKeys:
    """Makes up to 65536 unique keys per millisecond. Address, pid and loader separate them from the keys of other producers.

    Consumers use keys to detect duplicates. So the loader changes when times repeat: in a new month, or after the clock was set back.
    """

    def __init__(self, ip: str, pid: int, loader: int, counter: int = 0) -> None:
        """`loader` stands for Java's class-loader hash: any 32 bits that tell two producers of one process apart."""
        try:
            address = ipaddress.ip_address(ip)
        except ValueError:
            raise LocalProtocolError(f"{ip!r} is not an IP address; a UNIQ_KEY begins with a literal one") from None
        self._process = address.packed + (pid & 0xFFFF).to_bytes(2, "big")
        self._loader = loader
        self._start = ""
        self._counter = counter & 0xFFFF
        self._month_ms = 0
        self._next_month_ms = 0
        self._last_ms = 0

    def next(self, now_ms: int) -> str:
        """A new key, 32 hex digits (56 with an IPv6 address)."""
        # This is the first key, a new month has begun, or the clock was set back. Times may now repeat, so the keys get the next loader.
        if not self._last_ms <= now_ms < self._next_month_ms:
            self._start = (self._process + (self._loader & 0xFFFFFFFF).to_bytes(4, "big")).hex().upper()
            self._loader += 1
            self._month_ms = month_start_ms(now_ms)
            self._next_month_ms = month_start_ms(now_ms, 1)
        self._last_ms = now_ms
        key = f"{self._start}{now_ms - self._month_ms:08X}{self._counter:04X}"
        self._counter = self._counter + 1 & 0xFFFF
        return key
