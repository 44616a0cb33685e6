"""Users are durable, reach slaves and new masters, and their passwords stay secret."""

from __future__ import annotations

import logging
import sys
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from simulated.broker.harness import running
from simulated.broker.secured import DENIED, INNER, ROOT, SECURED, create, grant, member, signing, user
from simulated.client.lab import pair
from simulated.failover.group import MODES, group
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.services.access import users
from trmq.broker.services.access.policy import Entry
from trmq.broker.services.access.seal import Seal
from trmq.config import BrokerConfig
from trmq.errors import ConfigError
from trmq.runtime.durable_file import read_file
from trmq.sim.world import World
from trmq.wire.codes import RequestCode

INNER_KEY = "inner_client_authentication_credentials"
MAX_OFFSET = RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": "0"}


async def test_an_answered_change_survives_a_power_cut(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, **SECURED) as lab:
        await member(lab, "shop", "Topic:T Pub")
        await member(lab, "gone", "Topic:T Pub")
        await (await signing(lab, ROOT)).ask(RequestCode.AUTH_DELETE_USER, {"username": "gone"})
        world.host("broker").crash("power", kept="none")
    async with running(world, **SECURED) as lab:
        assert [(await (await signing(lab, user(name))).send("T")).code for name in ("shop", "gone")] == [0, DENIED]


async def test_no_answer_file_or_log_has_a_password(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with group("vote", **SECURED) as made:
        master = await made.master()
        await member(made.lab, "shop", "* All", broker=master)
        root = await signing(made.lab, ROOT, master)
        answers = [await root.ask(code, {"username": "shop", "subject": "User:shop"}) for code in (26, 28, 3004, 3005, 3009, 3010, 31031)]
        answers.append(await root.ask(RequestCode.UPDATE_BROKER_CONFIG, None, b"initAuthenticationUser=new-secret"))
        assert [answer.code for answer in answers] == [0] * 7 + [DENIED]
        stored = made.log(master), read_file(made[master].host.disk, users.PATH)
        assert all(b"shop" in text for text in stored)
        assert "-secret" not in repr([answers, stored, caplog.text, made[master].config, made[master].users.account("shop")])


async def test_the_seal_covers_the_rights(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        client = await member(lab, "shop")
        lab.broker.users.put("shop", replace(lab.broker.users.table["shop"], is_super=True))
        assert (await client.send("T")).code == DENIED


def test_a_sealed_password_stays_readable() -> None:
    """Stores have these bytes. Any other rights or bytes open nothing."""
    seal, shop = Seal(INNER), users.User("shop", entries=(Entry("Topic:T", ("Pub",), True),))
    sealed = bytes.fromhex("bdd6723e2d4cb1fefab65611b3cee5da5a46af56a198e3e0d9c0249cf0c003d6e74b79851a3149fe08755930aec847cd")
    assert (seal.close(b"s3cret\0", shop.rights), seal.open(sealed, shop.rights)) == (sealed, b"s3cret\0")
    others = replace(shop, name="x"), replace(shop, enabled=False), replace(shop, entries=())
    assert {seal.open(sealed, one.rights) for one in others} | {seal.open(sealed[:size], shop.rights) for size in (0, 5, 16, 47)} == {None}


def test_only_a_broker_with_the_inner_secret_needs_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, Seal.__module__)
    monkeypatch.setitem(sys.modules, "cryptography.exceptions", None)
    assert not users.UserTable(BrokerConfig(), lambda: None).can_seal
    with pytest.raises(ConfigError, match=r"extra \[acl\]"):
        users.UserTable(BrokerConfig(**SECURED), lambda: None)


async def test_a_new_inner_secret_needs_the_former_one_once(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    world, changed = World(7), SECURED | {INNER_KEY: '{"accessKey":"inner","secretKey":"new"}'}
    async with running(world, **SECURED) as lab:
        await member(lab, "shop", "Topic:T Pub")
    for config, code in ((changed, DENIED), (changed | {f"former_{INNER_KEY}": SECURED[INNER_KEY]}, 0), (changed, 0)):
        async with running(world, **config) as lab:
            assert (await (await signing(lab, user("shop"))).send("T")).code == code
    assert "the password of shop was encrypted with other innerClientAuthenticationCredentials" in caplog.text


async def test_the_table_has_limits(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(users, "USERS_MAX", 1)
    monkeypatch.setattr(users, "USER_BYTES_MAX", 300)
    async with running(**SECURED) as lab:
        root = await signing(lab, ROOT)
        assert [(await create(root, name)).code for name in ("one", "two")] == [0, DENIED]
        assert [(await grant(root, "one", f"Topic:{letter * 100}", "Pub")).code for letter in "ab"] == [0, DENIED]


@pytest.mark.slow
async def test_a_slave_has_a_change_when_it_is_answered(autojump_clock: MockClock) -> None:
    async with pair(slave=SECURED, broker_role="SYNC_MASTER", **SECURED) as lab:
        assert (await (await member(lab, "shop", "Topic:T All")).send("T")).code == 0, "the slave replicates"
        at_slave = await signing(lab, user("shop"), "a1")
        assert (await at_slave.ask(*MAX_OFFSET)).ext["offset"] == "1"
        await (await signing(lab, ROOT)).ask(RequestCode.AUTH_DELETE_USER, {"username": "shop"})
        assert (await at_slave.ask(*MAX_OFFSET)).code == DENIED
        await member(lab, "late", "Topic:T All")
        await lab.start_slave(2, **SECURED)
        assert (await (await signing(lab, user("late"), "a2")).ask(*MAX_OFFSET)).code == 0
        await trio.sleep(100)
        assert set(lab.brokers["a"].guard.report().values()) == {"0"}, "all requests between brokers are signed"


async def test_a_slave_passes_a_change_on_with_the_rights_of_its_user(autojump_clock: MockClock) -> None:
    async with pair(slave=SECURED, **SECURED) as lab:
        manager = await member(lab, "manager", "Cluster:C Update", broker="a1")
        assert (await create(await signing(lab, ROOT), "manager")).code == 0, "mqadmin -c asks the master too"
        assert (await create(manager, "manager", password="other")).remark == "The user is existed"
        assert [(await create(manager, kind, user_type=kind)).code for kind in ("Normal", "Super")] == [0, DENIED]
        assert (await manager.ask(3001, {"username": "x", "onBehalfOf": "root"}, b'{"password":"p","userType":"Super"}')).code == DENIED
        await lab.start_slave(2, **{INNER_KEY: SECURED[INNER_KEY]})
        assert (await create(await signing(lab, None, "a2"), "stranger")).code == DENIED, "that slave checks nobody"
        assert set(lab.brokers["a"].users.table) == {"manager", "Normal"}


async def test_a_second_master_is_still_noticed(autojump_clock: MockClock) -> None:
    from trmq.broker.services.cluster.cluster_lookup import refuse_duplicate_broker

    async with pair(slave=SECURED, **SECURED) as lab:
        with pytest.raises(ConfigError, match="already has a master"):
            await refuse_duplicate_broker(lab.world.host("other"), lab.brokers["a"].config, None)


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_new_master_has_the_users_from_its_log(mode: str, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(users.UserTable, "replace", Mock(side_effect=OSError("no whole copies")))
    async with group(mode, **SECURED, signature_nonce_required=True) as made:
        old = await made.master()
        await member(made.lab, "shop", "Topic:T Pub", broker=old)
        await member(made.lab, "gone", "Topic:T Pub", broker=old)
        assert (await (await signing(made.lab, ROOT, old)).ask(RequestCode.AUTH_DELETE_USER, {"username": "gone"})).code == 0
        made.crash(old)
        new = await made.master(but=old)
        assert set(made[new].guard.report().values()) == {"0"}, "slaves and the controller were not refused"
        assert [(await (await signing(made.lab, user(name), new)).send("T")).code for name in ("shop", "gone")] == [0, DENIED]


@pytest.mark.parametrize("late", ["run", "apply_records"], ids=["log first", "copy first"])
@pytest.mark.parametrize("mode", MODES)
async def test_a_slave_that_catches_up_brings_no_deleted_user_back(autojump_clock, monkeypatch, mode, late):
    put, step, known = users.UserTable.put, getattr(TableFollower, late), set()

    def note(table, name, value):
        put(table, name, value)
        known.update(table.table)

    async def later(role):
        await trio.sleep(3)
        return await step(role)

    async with group(mode, **SECURED) as made:
        master = await made.master()
        await made.settled()
        made.crash(slave := made.others(master)[0])
        await trio.sleep(20)
        await member(made.lab, "gone", "Topic:T Pub", broker=master)
        await member(made.lab, "shop", "Topic:T Pub", broker=master)
        assert (await (await signing(made.lab, ROOT, master)).ask(RequestCode.AUTH_DELETE_USER, {"username": "gone"})).code == 0
        monkeypatch.setattr(users.UserTable, "put", note)
        monkeypatch.setattr(TableFollower, late, later)
        await made.start(slave)
        await trio.sleep(20)
        assert known == set(made[slave].users.table) == {"shop"}


@pytest.mark.parametrize("master_dies", [False, True])
async def test_a_failed_copy_holds_no_deletion_back(autojump_clock, monkeypatch, master_dies):
    async with group("vote", **SECURED) as made:
        master = await made.master()
        await member(made.lab, "gone", "Topic:T Pub", broker=master)
        await made.settled()
        made.crash(slave := made.others(master)[0])
        assert (await (await signing(made.lab, ROOT, master)).ask(RequestCode.AUTH_DELETE_USER, {"username": "gone"})).code == 0
        with monkeypatch.context() as patch:
            patch.setattr(users.UserTable, "replace", Mock(side_effect=OSError("no whole copies")))
            await made.start(slave)
            await made.settled()
        for name in made.others(slave) if master_dies else ():
            made.crash(name)
        await trio.sleep(5)
        assert not made[slave].users.table
