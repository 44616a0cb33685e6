"""The functions of the kernel. See `trmq.kernel`."""

from collections.abc import Sequence

class Program:
    """An SQL92 expression, from `Selector.steps`. It is immutable."""

    def __init__(self, steps: Sequence[tuple[str, object]]) -> None: ...
    def accepts(self, record: bytes) -> bool | None:
        """Whether the expression is true for a whole record. None leaves that record to Python."""

def walk_units(
    units: bytes, min_phy: int, codes: frozenset[int] | None, messages: int, bytes: int, kib_max: int
) -> tuple[list[int], list[int], int, int, int] | None:
    """Choose the units with one of `codes`, up to the limits of a pull, and until their records have `kib_max` begun KiB.

    Returns log offsets and sizes of the runs of adjacent records, the number of records, the number of passed units, and the KiB.
    None if a unit is lost, expired or out of order."""

def sift_records(
    program: Program, units: bytes, records: bytes, room: tuple[int, int, bool]
) -> tuple[list[memoryview], int, int | None] | None:
    """Select among `records`, which are those of `units` one after the other.

    `room` has the messages and bytes that the pull still takes, and whether it is empty. Returns the records, their size, and the number
    of units after which the pull is full, if it is. None if `Program.accepts` would leave a record to Python."""
