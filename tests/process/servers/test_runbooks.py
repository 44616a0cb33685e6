"""The runbooks of docs/tasks, step by step, while an application sends and consumes. `pytest -rP` shows the counts."""

from __future__ import annotations

import json
import signal
from collections import Counter
from contextlib import closing

import pytest

import trmq
from process.runbook import BusyShop, Shop, Site
from support.releases import COMMITS, source_of
from trmq import kernel
from trmq.common.installation import VERSION

FIRST_OF_FORMAT_2 = "d9cb8449"


def test_three_voters_are_upgraded_under_load(tmp_path):
    old_source = source_of(FIRST_OF_FORMAT_2, tmp_path)
    with closing(Site(tmp_path, "vote")) as site:
        site.start(*site.words, source=old_source)
        master = site.master()
        with Shop(site.namesrv).running() as shop:
            shop.sells()
            assert site.step("Back up", 2, STORE=tmp_path / master, BACKUP=tmp_path / "backup").code == 0
            for name in sorted(site.words, key=lambda name: name == master):
                site.repeat("Upgrade without downtime", 1)
                old_line = site.boot_lines[name]
                site.stop(name, how=signal.SIGTERM)
                site.start(name)
                assert name == "names" or kernel.describe() not in old_line, "the old release has no kernel"
                shop.sells()
            site.repeat("Upgrade without downtime", 1)
            acked = set(shop.acked)
            shop.consumes(acked)
        assert not acked - shop.stored()
        print(f"{len(acked)} acknowledged, {len(shop.consumed) - len(set(shop.consumed))} consumed twice, failed: {shop.failed}")


@pytest.mark.parametrize("old_version", COMMITS)
@pytest.mark.parametrize(
    ("first", "mode", "route"),
    [
        *(("slaves", mode, "direct") for mode in ("manual", "vote")),
        *(pytest.param("master", mode, "direct", marks=pytest.mark.long) for mode in ("manual", "vote", "controller")),
        pytest.param("slaves", "controller", "direct", marks=pytest.mark.long),
        *(pytest.param("slaves", mode, "proxy", marks=pytest.mark.long) for mode in ("manual", "vote", "controller")),
    ],
)
def test_an_upgrade_in_any_order_keeps_messages_timers_and_tables(tmp_path, old_version, mode, first, route):
    old_source = source_of(COMMITS[old_version], tmp_path)
    with closing(Site(tmp_path, mode, proxy=route == "proxy")) as site:
        site.start(*site.words, source=old_source)
        master = site.master()
        site.wait_for_version(old_version)
        print("before the upgrade:", site.boot_lines[master])
        order = sorted(site.words, key=lambda name: name == master, reverse=first == "master")
        # Brokers of 0.2.0 can store a newer proxy's repeated sends twice.
        order.sort(key=lambda name: name == "proxy", reverse=old_version != "0.2.0")
        with BusyShop(site.entrance).running() as shop:
            shop.sells()
            for name in order:
                site.stop(name, how=signal.SIGTERM)
                site.start(name)
                site.repeat("Upgrade without downtime", 1)
                shop.sells()
            site.wait_for_version(VERSION)
            site.stop(master := site.master(), how=signal.SIGTERM)
            if mode == "controller":  # alone, the other broker of the pair answers SLAVE_NOT_AVAILABLE
                site.start(master)
            elif mode == "manual":
                with trmq.sync.connect(site.namesrv) as mq:
                    mq.admin.change_role(site.address("n1"), "ASYNC_MASTER")
            shop.sells()
            acked = set(shop.acked)
            shop.consumes(acked)
        assert not acked - shop.stored()
        with trmq.sync.connect(site.namesrv) as mq:
            assert {len(mq.admin.topic_stats(topic)) for topic in shop.topics} == {3}
        print(f"{len(acked)} acknowledged, {len(shop.timers)} of them timers; {len(shop.topics)} topics; failed: {Counter(shop.failed)}")


def restore(site, backup):
    first, *others = site.brokers
    assert site.step("Restore", 2, BACKUP=backup, STORE=site.folder / first).code == 0
    site.start(first)
    if "controller" in site.words:
        (group,) = json.loads(site.repeat("Restore", 4, "-o", "json", nth=1).out)
        for dead in [broker["id"] for broker in group["controller"]["brokers"] if not broker["alive"]]:
            site.repeat("Restore", 4, ID=dead)
        site.repeat("Restore", 4, nth=2, ADDRESS=site.address(first))
    site.start(*others)
    site.repeat("Restore", 6)


@pytest.mark.parametrize("mode", ["vote", "controller", "manual"])
def test_a_group_is_restored_from_a_backup_taken_under_load(tmp_path, mode):
    """The consumer keeps running, with offsets beyond the restored log. In the manual group, the backup is the slave's."""
    with closing(Site(tmp_path, mode)) as site:
        site.start(*site.words)
        site.master()
        with Shop(site.namesrv).running() as shop:
            shop.sells(2500)
            source = "n1" if mode == "manual" else site.master()
            promised = set(shop.acked)
            assert site.step("Back up", 2, STORE=tmp_path / source, BACKUP=tmp_path / "backup").code == 0
            shop.sells()
            site.destroy(*site.brokers)
            restore(site, tmp_path / "backup")
            since = len(shop.acked)
            shop.sells()
            if mode != "manual":
                site.destroy(master := site.master())
                site.start(master)
                site.repeat("Replace a dead broker", 4)
                shop.sells()
            later, stored = set(shop.acked[since:]), shop.stored()
            assert not (promised | later) - stored
            shop.consumes(stored)
        with trmq.sync.connect(site.namesrv) as mq:
            assert mq.admin.groups()["billing"]["retryMaxTimes"] == 5
            assert all(mq.admin.messages_by_key("orders", f"order-{number}") for number in (min(promised), max(promised)))
        twice = len(shop.consumed) - len(set(shop.consumed))
        print(f"{len(promised)} acknowledged before the backup, {len(later)} after the restore, {len(stored)} stored, {twice} came twice")
