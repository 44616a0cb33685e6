"""The commits that clients made at a slave, and how they are merged with the master's offsets."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from .offset_text import KEYS_MAX, Offsets


class SlaveCommits:
    """`owed` has the commits that the master may not know. `changed` is called when they or the slave's table change, because both are
    saved. A commit that stayed in the file would be handed back again after a restart, and could undo a reset."""

    def __init__(self, owed: Offsets, changed: Callable[[str, bool], None]) -> None:
        self._owed = owed
        self.last_merged: Offsets = {}
        self._changed = changed
        self.may_differ = False
        """A client has committed here since the last merge that left nothing to hand back. The master may refuse or cancel that commit."""

    def merge(self, table: Offsets, master: Offsets, *, first: bool) -> Iterator[Offsets]:
        """Copy the master's offsets into `table`, in steps. Each step yields the local commits that are ahead of the master's.

        An offset that the master has changed since the last merge wins, also a lower one (a reset). An unchanged offset does not undo a
        local commit. In the `first` merge of a connection the greater offset wins, since the master may have restarted with older ones.
        A key that the master lacks was deleted there.
        """
        self.may_differ = False
        keys = list(dict.fromkeys((*table, *master, *self._owed)))
        for start in range(0, len(keys), KEYS_MAX):
            found = {key: self._merge_key(table, key, master.get(key, {}), first) for key in keys[start : start + KEYS_MAX]}
            self.may_differ |= any(found.values())
            yield {key: ahead for key, ahead in found.items() if ahead}
        self.last_merged = master

    def _merge_key(self, table: Offsets, key: str, queues: dict[int, int], first: bool) -> dict[int, int]:
        """Merge the master's `queues` of one `topic@group` into `table`, by the rules of `merge`. Returns the commits still owed."""
        before = table.get(key, {})
        if queues and queues == before and key not in self._owed:
            return {}
        told = self.last_merged.get(key, {})
        owed = self._owed.get(key, {})
        ahead = {
            queue_id: own
            for queue_id, own in owed.items()
            if queue_id not in queues or (own > queues[queue_id] and (first or told.get(queue_id) == queues[queue_id]))
        }
        for queue_id in owed.keys() - ahead.keys():
            self._forget(key, queue_id)
        now = queues | ahead
        if now != before:
            is_forward = now.keys() == before.keys() and all(now[queue_id] >= offset for queue_id, offset in before.items())
            self._changed(key, is_forward)
        if now:
            table[key] = now
        else:
            table.pop(key, None)
        return ahead

    def handed_back(self, key: str, queue_id: int, offset: int) -> None:
        """The master knows this commit of a client now."""
        if self._owed.get(key, {}).get(queue_id) == offset:
            self._forget(key, queue_id)

    def _forget(self, key: str, queue_id: int) -> None:
        """Owe this commit to the master no longer."""
        del self._owed[key][queue_id]
        if not self._owed[key]:
            del self._owed[key]
        self._changed(key, False)
