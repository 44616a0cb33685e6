"""`trmq config set`, and the warnings of `trmq ha status` about settings, in simulated clusters."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.pair import pair
from simulated.failover.group import group
from trmq.cli.tools.config_set import parse_settings, set_groups
from trmq.cli.tools.ha import show_groups
from trmq.cluster_ops.survey.replication import describe
from trmq.cluster_ops.survey.reports import ask_all, members_of
from trmq.errors import ConfigError, ConnectionLost


async def status(mq):
    (found,) = describe(await ask_all(mq, await members_of(mq, "a")), 0)
    return found


def hours(lab):
    return {name: broker.config.file_reserved_time for name, broker in lab.brokers.items()}


async def test_set_changes_one_group_or_all(autojump_clock, capsys):
    async with pair() as made, made.lab.connect() as mq:
        assert await set_groups(mq, {"fileReservedTime": "9"}, "a") == 0
        assert hours(made.lab) == {"a": 9, "a1": 9, "other": 72}
        assert capsys.readouterr().out == f"a: fileReservedTime=9 at {made.lab.address('a')}, {made.lab.address('a1')}\n"
        names = f"{made.lab.brokers['a'].config.namesrv_addr};127.0.0.9:9876"
        assert await set_groups(mq, {"fileReservedTime": "5", "namesrvAddr": names}, None) == 0
        assert {(one.config.file_reserved_time, one.config.namesrv_addr) for one in made.lab.brokers.values()} == {(5, names)}


async def test_a_refused_set_changes_nothing(autojump_clock, capsys):
    async with pair() as made, made.lab.connect() as mq:
        for key, value, words in (
            ("haListenPort", "1", "change it in the file and restart (not asked: other)"),
            ("fileReservedTim", "1", "did you mean fileReservedTime"),
            ("brokerPermission", "rw", "must be a whole number"),
        ):
            assert await set_groups(mq, {"fileReservedTime": "9", key: value}, None) != 0
            assert words in capsys.readouterr().err
        assert await set_groups(mq, {"sendMessageThreadPoolNums": "4"}, "a") != 0
        printed = capsys.readouterr()
        assert ("has no effect" in printed.err, printed.out) == (True, ""), "a repeat would not help"
        with pytest.raises(ConfigError, match="no broker group b "):
            await set_groups(mq, {"fileReservedTime": "9"}, "b")
        made.lab.crash("a")
        await trio.sleep(1)
        with pytest.raises(ConnectionLost, match="nothing was changed, because a has no master"):
            await set_groups(mq, {"fileReservedTime": "9"}, None)
        assert set(hours(made.lab).values()) == {72}


@pytest.mark.parametrize("words", [[], ["fileReservedTime", "9"], ["=9"], ["a=1\nb=2"], ["a=1", "a=2"]])
def test_words_that_are_no_settings_are_refused(words):
    with pytest.raises(ConfigError):
        parse_settings(words)


async def test_status_warns_of_files_that_differ_until_the_group_has_a_setting(autojump_clock, capsys):
    async with pair(slave={"file_reserved_time": 1}) as made, made.lab.connect() as mq:
        found = await status(mq)
        show_groups([found])
        differs = f"a: warning: fileReservedTime differs between the brokers (72 at {made.lab.address('a')}; 1 at {made.lab.address('a1')})"
        assert (differs in capsys.readouterr().out, len(found["warnings"]), found["problems"]) == (True, 1, [])
        await set_groups(mq, {"fileReservedTime": "72"}, "a")
        assert "warnings" not in await status(mq)


@pytest.mark.slow
async def test_status_warns_only_if_all_voters_name_one_zone(autojump_clock):
    async with group("vote") as made, made.lab.connect() as mq:
        await made.master()
        await made.settled()

        async def warnings(*zones):
            for name, zone in zip(made.names, zones, strict=True):
                made[name].zone = zone
            return (await status(mq)).get("warnings", [])

        assert await warnings("", "", "") == await warnings("x", "x", "y") == await warnings("x", "x", "") == []
        (warning,) = await warnings("x", "x", "X")
        assert "all voters are in the zone" in warning
