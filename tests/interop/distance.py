"""A long cable for `network.py`: two tun devices, between which each IP packet takes a fixed time. Many kernels have no netem.

Arguments: DEVICE DEVICE DELAY_MS. It prints a line when the devices exist, and ends with its standard input.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
STDIN = 0


def open_device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


def carry(one: int, two: int, delay_s: float) -> None:
    under_way: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0, under_way[0][0] - time.monotonic()) if under_way else None
        readable = select.select([STDIN, one, two], [], [], timeout)[0]
        if STDIN in readable:
            return
        now = time.monotonic()
        for device in readable:
            under_way.append((now + delay_s, two if device == one else one, os.read(device, 65536)))
        while under_way and under_way[0][0] <= now:
            _, device, packet = under_way.popleft()
            with suppress(OSError):  # that end is not up yet
                os.write(device, packet)


if __name__ == "__main__":
    near, far = map(open_device, sys.argv[1:3])
    print(flush=True)
    carry(near, far, int(sys.argv[3]) / 1000)
