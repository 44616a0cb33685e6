"""`Reserve`: the descriptors and the disk space that a broker keeps, so that it can change its role and delete files without free ones.

Retention needs no reserved space: the cleaner uses the blocks of a segment's checksums.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import shake_128
from math import inf

import trio

from trmq.broker.base.transitions import Transitions
from trmq.broker.tables.log_start import ELECTION_BYTES
from trmq.errors import DiskFull, TooManyFiles
from trmq.host import Host
from trmq.log.durability.flush_schedule import SPACE_RETRY_S
from trmq.runtime.durable_file import replace_file

logger = logging.getLogger("trmq.broker")

PATH = "trmq/reserve"
SPACE_BYTES = 256 << 10
CHANGE_S = 10.0
"""A change of the role may use the descriptors for this long. Master and slaves connect after their rounds have begun."""


class Reserve:
    """Releases the reserved descriptors and disk space when the broker needs them, and takes them back afterwards.

    To *lend* the descriptors is to close them, so that files and sockets can be opened in their place. The space is the file `PATH`.
    """

    def __init__(self, host: Host, rounds: Transitions) -> None:
        self._host = host
        self._rounds = rounds
        self._lent_until = -inf

    def lend_for_vote(self) -> None:
        """Release the reserves that are needed to save a vote.

        Call this just before the save. Otherwise clients that wait to be accepted would take the descriptors.
        """
        self.free_space()
        if self._host.descriptors.are_short():
            self.lend_for_role()

    def lend_for_role(self) -> None:
        """Release the reserves for a change of the role that is about to begin."""
        self._lent_until = trio.current_time() + CHANGE_S
        self._host.descriptors.lend_reserve()
        if not self._rounds.closes_store:  # another program could take the space before the next start
            self.free_space()

    def lend_for_cleaning(self) -> None:
        """Release the descriptors if they are short, so that the cleaner can work. New connections do not get them."""
        if not self._is_changing() and self._host.descriptors.are_short():
            self._host.descriptors.lend_reserve(only_for_files=True)

    def keep_descriptors(self) -> None:
        """Take the descriptors back, unless a change of the role may still need them."""
        if self._rounds.serving and not (self._is_changing() and self._host.descriptors.are_short()):
            self._host.descriptors.keep_reserve()

    def _is_changing(self) -> bool:
        return not self._rounds.serving or trio.current_time() < self._lent_until

    async def with_descriptors(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run a step between two rounds, and repeat it while it lacks descriptors even with the reserve.

        Raises `TooManyFiles` if the broker is stopping.
        """
        told = False
        while True:
            try:
                return await step()
            except TooManyFiles as error:
                if self._rounds.closes_store:
                    raise
                if not told:
                    logger.warning("the change of this broker's role (master or slave) waits, because the broker %s", error)
                told = True
            await trio.sleep(SPACE_RETRY_S)  # no event reports a free descriptor

    async def keep_space(self) -> None:
        """Create the reserve file, if it is missing and the disk has ample room. Raises `DiskFull`."""
        disk = self._host.disk
        if not disk.exists(PATH) and disk.space("")[1] > 4 * SPACE_BYTES:
            await replace_file(disk, PATH, shake_128().digest(SPACE_BYTES))  # a file system would compress zeros

    def free_space(self) -> None:
        """Remove the reserve file, but only if the disk has no other room for the few bytes of an election."""
        disk = self._host.disk
        if disk.exists(PATH) and disk.space("")[1] < ELECTION_BYTES:
            with suppress(DiskFull):  # some file systems need room even for that
                disk.remove(PATH)
