"""A table needs one file and one registration: it is then saved, loaded, copied by slaves, and carried by the log under elections."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.pair import pair
from simulated.broker.tables.notes import NoteTable
from simulated.failover.group import MODES, group, until
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.state.process import BrokerProcess


@pytest.fixture(autouse=True)
def registered(monkeypatch):
    make_tables = BrokerProcess._make_tables

    def with_notes(self, config):
        make_tables(self, config)
        self.notes = self.tables.add(NoteTable(self.metadata.mark))

    monkeypatch.setattr(BrokerProcess, "_make_tables", with_notes)


async def test_a_slave_copies_it_and_loads_it_after_a_crash(autojump_clock):
    async with pair() as two:
        two.lab.crash("a")
        two.lab.crash("a1")
        master, slave = await two.master(), await two.slave()
        await until(lambda: master.round.replication.joined, 30)
        master.notes.put("a", "1")
        await trio.sleep(1)
        assert slave.notes.notes == {"a": "1"}
        two.lab.crash("a")
        two.lab.crash("a1")
        assert (await two.slave()).notes.notes == {"a": "1"}


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_the_log_carries_its_changes_under_elections(autojump_clock, monkeypatch, mode, seed):
    monkeypatch.setattr(TableFollower, "copy_table", lambda *_: trio.lowlevel.checkpoint())
    async with group(mode, seed=seed) as made:
        master = made[await made.master()]
        await until(lambda: master.round.replication.replicas.connected == len(made.names) - 1, 5)
        for name, text in ("a", "1"), ("b", "2"), ("a", None):
            master.notes.put(name, text)
            await trio.sleep(2)
        assert [made[name].notes.notes for name in made.names] == [{"b": "2"}] * len(made.names)
