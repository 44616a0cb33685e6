"""The stories for the page `damage`: some cases of the matrix, and a copy that has diverged."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from functools import partial

import trio

from simulated.damage.rows import case_of
from simulated.damage.scene import filled, play, run, scene
from trmq.common.record import decode_record
from trmq.log.commitlog.checksums import checksum_path
from trmq.log.commitlog.segment import segment_name
from trmq_lab.testbed.servers import Servers
from trmq_lab.testbed.settings import SEGMENT
from trmq_specs.damage import FileDamaged
from trmq_specs.history import History

SEEDS = 20
"""A patient caller stops at the first run that shows its bug."""
CRC_AT = 8


def of_the_matrix(case: str, reads_first: bool, _seed: str, patient: bool) -> Iterator[History]:
    for seed in range(SEEDS if patient else 1):
        yield play(case_of(case), seed, reads_first=reads_first)


def diverge(servers: Servers, node: str, base: int) -> None:
    """Give each order in this segment another body of the same size, as if this broker had stored it as the master."""
    disk = servers.bed.disk_of(node)
    for record in servers.log(node).records():
        if record.id.startswith("order") and base <= record.phy_offset < base + SEGMENT:
            raw = servers.log(node).read(record.phy_offset, record.size)
            body = decode_record(raw).body
            other = body.replace(b"shop", b"ship")
            crc = (zlib.crc32(other) & 0x7FFFFFFF).to_bytes(4, "big")
            disk.rot(
                f"commitlog/{segment_name(base)}", record.phy_offset - base, raw[:CRC_AT] + crc + raw[CRC_AT + 4 :].replace(body, other)
            )


def the_only_copy_has_diverged(_seed: str, _patient: bool) -> Iterator[History]:
    """The master has lost a record and its checksum, so only the records around it show that the slave's log is another one."""
    start = filled("sync-pair")

    async def main() -> History:
        async with scene(start, "sync-pair", 0) as made:
            servers = made.servers
            master = made.node_in("master")
            base, at = divmod(next(one.phy_offset for one in servers.log(master).records() if one.id == "order-41"), SEGMENT)
            base *= SEGMENT
            segment = f"commitlog/{segment_name(base)}"
            diverge(servers, made.node_in("slave"), base)
            for node, broker in servers.serving.items():
                made.bed.disk_of(node).lose(checksum_path(base))
                broker.store.log.checked.saved.forget(base)
            made.bed.disk_of(master).flip(segment, at + CRC_AT)
            servers.events += [FileDamaged(master, path, "flip", trio.current_time(), False) for path in (segment, checksum_path(base))]
            await made.look(master)
            return servers.history()

    yield run(main, 0)


SCENARIOS: dict[str, Callable[[str, bool], Iterator[History]]] = {
    "a_consumer_meets_a_flipped_bit": partial(of_the_matrix, "middle of commitlog/*, flip, running, master, sync-pair", True),
    "nobody_reads_a_flipped_bit": partial(of_the_matrix, "middle of commitlog/*, flip, running, slave, controller", False),
    "the_oldest_segment_vanishes": partial(of_the_matrix, "first of commitlog/*, remove, stopped, master, sync-pair", False),
    "a_digit_of_a_user_changes": partial(of_the_matrix, "trmq/users.json, flip, stopped, master, sync-pair", True),
    "the_only_copy_has_diverged": the_only_copy_has_diverged,
}
