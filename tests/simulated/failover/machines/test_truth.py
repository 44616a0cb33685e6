"""What a cluster says about itself: whether it is ready, that it refuses a user, and that a certificate ends."""

from datetime import UTC, datetime, timedelta

import pytest
import trio

import trmq
from simulated.broker.secured import PROTECTED, SECURED
from simulated.failover.group import group, until
from simulated.failover.machines.layout import machines
from simulated.tls.certificates import Authority
from trmq.cli.start.certificate_log import warn_of_certificate_end
from trmq.cli.start.own_machine import NameWatch, refuse_other_machine
from trmq.cli.start.peers import ready_line
from trmq.cli.tools.ha import refuse_verdict
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.cluster import survey
from trmq.cluster_ops.survey.verdict import verdict
from trmq.config import NamesrvConfig, load_broker
from trmq.config.access import OF_NAME_SERVER
from trmq.errors import ConfigError
from trmq.remoting import RemotingClient
from trmq.route import NameServer
from trmq.tls.contexts import Contexts
from trmq_lab.testbed.settings import NAMES

pytestmark = pytest.mark.slow


async def test_a_master_without_slaves_is_not_ready(autojump_clock, seed):
    async with group("vote", seed=seed) as made, trio.open_nursery() as nursery:
        master = await made.master()
        await made.settled()
        client = RemotingClient(made.world.host("asker"), nursery)
        assert await ready_line(client, (NAMES, 9876), frozenset({"a"}))
        assert not await ready_line(client, (NAMES, 9876), frozenset({"a", "a-g2"}))
        for slave in made.others(master):
            made.crash(slave)
        await until(lambda: not made[master].round.replication.slaves(), 1)
        assert not made[master].is_slave
        assert not await ready_line(client, (NAMES, 9876), frozenset({"a"}))
        nursery.cancel_scope.cancel()


async def test_the_ready_line_names_a_group_that_awaits_its_users(autojump_clock, seed, tmp_path):
    async with machines(seed, 1, Authority(tmp_path / "ca")) as (made, mq):
        made.groups = 2
        await made.restart_each(mq)
        await made.healthy(mq, "a-g2")
        client = Internals(mq.admin).remoting
        assert (await ready_line(client, ("names.mq0.test", 9876), frozenset({"a"}))).endswith("each broker group accepts sends.")
        line = await ready_line(client, ("names.mq0.test", 9876), frozenset({"a", "a-g2"}))
        assert line.startswith("The cluster is ready")
        assert "`trmq cluster add a-g2`" in line
        assert "each" not in line


@pytest.mark.parametrize("behind_name", ["another machine", "nothing", "a silent machine", "a port forwarder", "no address"])
async def test_a_machine_stops_only_if_another_one_answers_to_its_name(autojump_clock, behind_name):
    async def accept_and_close(listener):
        while True:
            await (await listener.accept()).aclose()

    async with group("vote", start=False) as made, trio.open_nursery() as nursery:
        config = load_broker("machines=mq1;mq2;mq3\nmachineName=mq1\n", "trmq.conf").config
        own = made.world.host("own")
        outer = made.world.host("outer")
        if behind_name != "no address":
            made.world.net.names["mq1"] = [NAMES if behind_name == "another machine" else outer.ip]
        if behind_name == "a silent machine":
            made.lab.nodes.cut("own", "outer")
        if behind_name == "a port forwarder":
            nursery.start_soon(accept_and_close, *await outer.listen(("", 9876)))
        if behind_name == "another machine":
            with pytest.raises(ConfigError, match=NAMES):
                await refuse_other_machine(own, config)
        else:
            await refuse_other_machine(own, config)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("keys", [{}, SECURED | PROTECTED], ids=["open", "with users"])
@pytest.mark.parametrize("behind_name", ["another machine", "itself through NAT", "an earlier release"])
async def test_a_running_machine_stops_only_for_the_token_of_another_one(autojump_clock, behind_name, keys):
    async with group("vote", start=False) as made, trio.open_nursery() as nursery:
        config = load_broker("machines=mq1;mq2;mq3\nmachineName=mq1\n", "trmq.conf").config
        outer = made.world.host("outer")
        made.world.net.names["mq1"] = [outer.ip]
        watch = NameWatch(made.world.host("own"), config)
        stop = trio.Event()
        nursery.start_soon(watch.run, stop)
        await trio.sleep(60)
        server = NameServer(outer, NamesrvConfig(bind_address="0.0.0.0", **{key: keys[key] for key in keys if key in OF_NAME_SERVER}))
        tokens = {"another machine": NameWatch(outer, config).token, "itself through NAT": watch.token, "an earlier release": ""}
        server.token = tokens[behind_name]
        await nursery.start(server.run)
        await trio.sleep(5)
        assert stop.is_set() == (behind_name == "another machine")
        if stop.is_set():
            with pytest.raises(ConfigError, match=f"already running at {outer.ip}"):
                watch.raise_if_stopped()
        else:
            watch.raise_if_stopped()
        nursery.cancel_scope.cancel()


async def test_a_refusing_broker_does_not_hide_the_outage_of_the_others(autojump_clock, seed, tmp_path):
    async with machines(seed, 1, Authority(tmp_path / "ca")) as (made, _), made.connect(trmq.Credentials("root", "wrong")) as mq:
        for machine in 1, 2:
            await made.lose(machine, "power")
        groups = await survey(mq, None)
        refuse_verdict(groups)
        assert "denied" not in groups[0]
        assert sum(":10911 does not answer" in problem for problem in groups[0]["problems"]) == 2
        assert "not healthy" in verdict(groups)


async def test_a_wrong_password_gives_no_verdict(autojump_clock, seed, tmp_path):
    async with machines(seed, 1, Authority(tmp_path / "ca")) as (made, _), made.connect(trmq.Credentials("root", "wrong")) as mq:
        groups = await survey(mq, None)
        assert [(one["denied"], len(one["problems"])) for one in groups] == [(True, 1)]
        assert "healthy" not in verdict(groups)
        with pytest.raises(ConfigError, match="authentication failed"):
            refuse_verdict(groups)


async def test_the_status_and_the_log_warn_of_a_certificates_end(autojump_clock, seed, tmp_path, monkeypatch, caplog):
    async with machines(seed, 1, Authority(tmp_path / "ca")) as (made, mq):
        assert "warnings" not in (await survey(mq, None))[0]
        broker = made.brokers[0]["a"]
        soon = datetime.fromtimestamp(broker.host.wall_ms() / 1000, UTC) + timedelta(days=13)
        monkeypatch.setattr(Contexts, "certificate_end", lambda _: soon)
        (found,) = await survey(mq, None)
        assert found["problems"] == []
        assert found["warnings"] == found["certificate_warnings"]
        assert [f"{soon:%Y-%m-%d}" in warning for warning in found["warnings"]] == [True] * 3
        with trio.move_on_after(1):
            await warn_of_certificate_end(broker.host, broker.config)
        assert caplog.text.count(f"{soon:%Y-%m-%d}") == 1
