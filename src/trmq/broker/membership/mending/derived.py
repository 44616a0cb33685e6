"""Connects the repairs of the queues and the key index to a broker. Both are derived from the log, so no other member is needed."""

from __future__ import annotations

import trio

from trmq.broker.state.open_store import OpenStore
from trmq.common.damage_report import Finding
from trmq.runtime.signals import Signal

from .at_start import RETRY_S

KEY_INDEX = "key index"
"""The key of its finding."""


async def mend_derived_files(opened: OpenStore, *, task_status: trio.TaskStatus[None]) -> None:
    """Report the damage of derived files, and finish the repairs that their readers have begun. Runs until cancelled."""
    broker = opened.broker
    repair = opened.store.indexes.repair
    assert repair is not None
    begun = Signal()
    repair.report = broker.damage
    repair.on_search = begun.set

    def reopen(path: str, problem: str) -> None:
        text = f"the key index is damaged ({problem}): the broker reopens its message store, and builds the index from the log"
        broker.damage.note(KEY_INDEX, Finding(path, text))
        broker.rounds.repair()

    broker.damage.note_repaired(KEY_INDEX, "from the log")
    if opened.store.index is not None:
        opened.store.index.watch(reopen)
    task_status.started()
    while True:
        with trio.move_on_after(RETRY_S) if repair.unfinished() else trio.CancelScope():
            await begun.wait()
        for search in repair.unfinished():
            await search.load(opened.store.disk)
