"""A slave's `SlaveCommits` alone. Clients commit at the slave and at the master, an operator resets offsets, and the slave copies them.

A master that records its changes in the log leaves little to decide. This one records none, like Apache's.
"""

from __future__ import annotations

from copy import deepcopy
from itertools import product
from random import Random
from unittest.mock import patch

from hypothesis.stateful import rule

from property.decisions.driver import Driver
from property.machine import SEEDS
from trmq.broker.tables import slave_commits
from trmq_specs.delivery import OffsetCopied

KEYS = ("T@g", "T@h", "U@g")
PLACES = list(product(KEYS, range(2)))
OFFSETS = range(1000, 1004)
STEPS = 40


class OffsetCopies(Driver):
    IN_THE_END = {"A slave keeps its own commits, but undoes no reset": ("P-OFF-8",)}
    CLAUSES = ("P-OFF-8",)

    @rule(seed=SEEDS)
    def run_a_slave(self, seed):
        self.rng = Random(seed)
        self.master = {}
        self.table = {}
        self.owed = {}
        self.own = {}
        """By key and queue id: the commits that the slave must owe."""
        self.told = {}
        self.unsaved = []
        self.is_new_link = True
        self.commits = slave_commits.SlaveCommits(self.owed, self.save)
        self.save("", is_forward=False)
        steps = [self.commit_at_master] * 4 + [self.commit_at_slave] * 3 + [self.copy] * 3 + [self.delete, self.reconnect]
        with patch.object(slave_commits, "KEYS_MAX", self.rng.choice([1, 2, 100])):
            for step in self.rng.choices(steps, k=STEPS):
                step()

    def save(self, key, is_forward):
        """Note a change for the next `write`."""
        self.unsaved.append((key, is_forward))

    def write(self):
        """A forward change saves only the key's existing offsets, and a start takes the greater ones."""
        for key, is_forward in self.unsaved:
            if not is_forward:
                self.saved = deepcopy(self.table)
                self.saved_owed = deepcopy(self.owed)
            for queue_id, offset in self.saved.get(key, {}).items():
                self.saved[key][queue_id] = max(offset, self.table.get(key, {}).get(queue_id, 0))
        self.unsaved.clear()

    def commit_at_master(self):
        key, queue_id = self.rng.choice(PLACES)
        self.master.setdefault(key, {})[queue_id] = self.offset()

    def commit_at_slave(self, place=None):
        key, queue_id = place or self.rng.choice(PLACES)
        offset = self.own[key, queue_id] = self.offset()
        for table in self.table, self.owed:
            table.setdefault(key, {})[queue_id] = offset
        self.save(key, is_forward=False)

    def offset(self):
        return self.rng.choice(OFFSETS)

    def delete(self):
        self.master.pop(self.rng.choice(KEYS), None)

    def reconnect(self):
        self.is_new_link = True

    def copy(self):
        self.write()
        theirs = {key: {queue_id: _decoded(offset) for queue_id, offset in queues.items()} for key, queues in self.master.items()}
        ahead = {key: queues for part in self.commits.merge(self.table, theirs, first=self.is_new_link) for key, queues in part.items()}
        self.write()
        for key, queue_id in PLACES:
            copied = OffsetCopied(
                own=self.own.get((key, queue_id)),
                masters=_offset(theirs, key, queue_id),
                is_masters_newer=not self.is_new_link and _offset(self.told, key, queue_id) != _offset(theirs, key, queue_id),
                kept=_offset(self.table, key, queue_id),
                handed_back=_offset(ahead, key, queue_id) if self.commits.may_differ else None,
                saved=_offset(self.saved, key, queue_id),
                saved_as_owed=_offset(self.saved_owed, key, queue_id),
            )
            self.events.append(copied)
        self.own = {(key, queue_id): offset for key, queues in ahead.items() for queue_id, offset in queues.items()}
        self.told = theirs
        self.is_new_link = False
        for place, offset in list(self.own.items()):
            if self.rng.random() < 0.4:
                self.hand_back(place, offset)

    def hand_back(self, place, offset):
        """A client may commit again before the master's answer."""
        key, queue_id = place
        self.master.setdefault(key, {})[queue_id] = offset
        if self.rng.random() < 0.4:
            self.commit_at_slave(place)
        self.write()
        self.commits.handed_back(key, queue_id, _decoded(offset))
        if self.own[place] == offset:
            del self.own[place]


def _decoded(offset):
    """An equal number in a new object, as from the network."""
    return int(str(offset))


def _offset(table, key, queue_id):
    return table.get(key, {}).get(queue_id)
