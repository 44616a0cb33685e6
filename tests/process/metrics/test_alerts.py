"""Prometheus watches real servers. Each fault makes its alert fire, and its remedy clears it.

A minute of the rules lasts a second, and two for elections.
"""

import json
import re
import signal
import subprocess
import time
from contextlib import ExitStack
from urllib.parse import urlencode

import pytest
import yaml

from process.metrics.scraping import get
from process.rig.cluster import Cluster
from process.rig.ports import free_ports
from process.rig.processes import ServerProcess
from process.server import PULL, SEND, Peer, Server, pull_fields, send_fields, trmq
from process.small_disk import DISK, KEEP, MIB
from support.programs import need
from support.source_tree import ROOT
from trmq.wire.codes import RequestCode

FOLDER = ROOT / "deploy" / "monitoring"
RULES = (FOLDER / "alerts.yml").read_text()
ALERTS = set(re.findall(r"alert: Trmq(\w+)", RULES))
DASHBOARD = json.loads((FOLDER / "dashboard.json").read_text())
OF_ONE_BROKER = {"DiskFilling", "DiskNearlyFull", "EventLoopBlocked"}
BY_PROMTOOL = {"Unfit", "MasterUnreachable", "ConsumerStuck", "CertificateExpiring", "RetentionHeld", "ClockSkewed", "LimitNearlyFull"}
"""These are tested with given series. Their metrics have tests of their own."""
BY_PROMTOOL |= {"StandbyLag", "StandbyMissing", "AwaitsConsent", "LostMessages", "Damaged", "DamageRepaired", "BackupOld"}
BY_PROMTOOL |= {"TransactionUndecided"}


class Prometheus(ServerProcess):
    def __init__(self, stack, folder, ports):
        config = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
        config["global"] = {"scrape_interval": "1s", "evaluation_interval": "250ms"}
        config["scrape_configs"][0]["static_configs"] = [{"targets": [f"127.0.0.1:{port}" for port in ports]}]
        (folder / "prometheus.yml").write_text(yaml.dump(config))
        (folder / "alerts.yml").write_text(re.sub(r"(\d)m\b", r"\1s", RULES).replace(" * 60", "").replace("[15s]", "[30s]"))
        (self.port,), self.fired = free_ports(1), set()
        options = (
            f"--config.file={folder}/prometheus.yml",
            f"--storage.tsdb.path={folder}/tsdb",
            f"--web.listen-address=127.0.0.1:{self.port}",
        )
        super().__init__([need("prometheus"), *options], folder / "prometheus", {})
        self.start()
        stack.callback(self.kill)
        self.wait_until(
            lambda: get(self.port, "/-/ready")[0] == 200 and len(self.query("trmq_ready == 1")) == len(ports), "scrapes", pause=0.2
        )

    def query(self, expression):
        status, text = get(self.port, f"/api/v1/query?{urlencode({'query': expression})}")
        assert status == 200, (expression, text)
        return json.loads(text)["data"]["result"]

    def firing(self):
        alerts = json.loads(get(self.port, "/api/v1/alerts")[1])["data"]["alerts"]
        assert not [one for one in alerts if re.search(r"error|  | \.", one["annotations"]["summary"])], "a summary lacks a label"
        return {one["labels"]["alertname"].removeprefix("Trmq") for one in alerts if one["state"] == "firing"}

    def fires(self, *names, fault=lambda: None):
        """Repeats `fault` meanwhile."""
        missing = set(names)

        def all_fired():
            fault()
            missing.difference_update(self.firing())
            return not missing

        self.wait_until(all_fired, f"the alerts {names}", 120, 0.1)
        self.fired |= set(names)

    def clears(self, *names):
        self.wait_until(lambda: self.firing().isdisjoint(names), f"the end of {names}", 120, 0.2)


def ask(broker, code, fields, body=b""):
    with Peer(broker.port) as peer:
        return peer.ask(code, fields, body)


def commit(broker, topic, offset):
    fields = {"consumerGroup": "billing", "topic": topic, "queueId": 0, "commitOffset": offset}
    assert ask(broker, PULL, pull_fields(topic, 0, 0, consumerGroup="billing")).code == 0
    assert ask(broker, RequestCode.UPDATE_CONSUMER_OFFSET, fields).code == 0


def test_each_alert_has_its_entry_in_the_runbook():
    assert set(re.findall(r"^\| Trmq(\w+) \|", (ROOT / "docs/reference/alerts.md").read_text(), re.MULTILINE)) == ALERTS


@pytest.mark.slow
def test_promtool_accepts_the_rules():
    done = subprocess.run([need("promtool"), "check", "config", FOLDER / "prometheus.yml"], capture_output=True, text=True)
    assert (done.returncode, f"{len(ALERTS)} rules found" in done.stdout) == (0, True), done


STAYS, VANISHES, APPEARS = "1x30", "1x5 stale", "_x6 1x24"
OLD, NEW, OTHER = 'namespace="a"', 'namespace="a",trmq_release="a/mq"', 'namespace="a",trmq_release="a/other"'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("masters", "without_master"),
    [
        pytest.param({'node_id="a"': VANISHES, 'node_id="b"': STAYS}, ['node_id="a"'], id="beside another group"),
        pytest.param({OLD: VANISHES, 'namespace="b"': STAYS}, [OLD], id="beside another namespace"),
        pytest.param({NEW: VANISHES, OTHER: STAYS}, [NEW], id="beside another release"),
        pytest.param({OLD: VANISHES, NEW: APPEARS}, [], id="after an upgrade"),
        pytest.param({OLD: STAYS, NEW: "0x30"}, [], id="during an upgrade"),
        pytest.param({NEW: VANISHES, OLD: APPEARS}, [], id="after a rollback"),
    ],
)
def test_a_group_whose_targets_vanish_has_no_master_unless_only_its_labels_changed(masters, without_master, tmp_path):
    series = [{"series": f"trmq_master{{{labels}}}", "values": values} for labels, values in masters.items()]
    alerts = [{"labels": f'{{alertname="TrmqNoMaster",{labels}}}', "value": 1} for labels in without_master]
    check = {"expr": 'sum without (alertstate, severity) (ALERTS{alertstate="firing"})', "eval_time": "20m", "exp_samples": alerts}
    promtool_agrees(tmp_path, {"input_series": series, "promql_expr_test": [check]})


def promtool_agrees(folder, test):
    (folder / "test.yml").write_text(yaml.dump({"rule_files": [str(FOLDER / "alerts.yml")], "tests": [{"interval": "1m", **test}]}))
    done = subprocess.run([need("promtool"), "test", "rules", folder / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done


def expected(name, minute, *alerts):
    """Each alert is its labels and its summary."""
    found = [
        {"exp_labels": {"severity": "warning", **labels}, "exp_annotations": {"summary": summary, "runbook": "docs/reference/alerts.md"}}
        for labels, summary in alerts
    ]
    return {"alertname": name, "eval_time": f"{minute}m", "exp_alerts": found}


@pytest.mark.slow
def test_a_stuck_group_has_one_alert_for_all_broker_groups_and_a_short_finding_none(tmp_path):
    stuck = {("a", "billing"): "1x10 stale", ("b", "billing"): "1x10 stale", ("a", "restarting"): "_x4 1 1 stale"}
    series = [
        {"series": f'trmq_consumer_group_stuck{{node_id="{broker}",consumer_group="{group}",cause="no_member"}}', "values": values}
        for (broker, group), values in stuck.items()
    ]
    alert = {"consumer_group": "billing"}, "Consumer group billing is stuck."
    checks = [expected("TrmqConsumerStuck", 5, alert), expected("TrmqConsumerStuck", 12)]
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks})


@pytest.mark.slow
def test_a_limit_alerts_before_it_is_full_but_not_for_a_burst(tmp_path):
    shares = {"topics": "0.85x10", "offsets": "0.7x10", "held_pulls": "0x5 0.9x2 0"}
    series = [{"series": f'trmq_limit_used_ratio{{instance="a",limit="{name}"}}', "values": values} for name, values in shares.items()]
    alert = {"instance": "a", "limit": "topics"}, "The limit topics of a is 85% full."
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": [expected("TrmqLimitNearlyFull", 8, alert)]})


@pytest.mark.slow
def test_an_undecided_transaction_alerts_from_ten_minutes_on_until_it_is_decided(tmp_path):
    series = [{"series": 'trmq_undecided_transaction_age_seconds{instance="a"}', "values": "0+60x15 0x5"}]
    alert = {"instance": "a"}, "A transaction at a has been open for 12m 0s."
    name = "TrmqTransactionUndecided"
    checks = [expected(name, 9), expected(name, 12, alert), expected(name, 18)]
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks})


@pytest.mark.slow
def test_a_certificate_alerts_from_two_weeks_before_its_end_until_it_is_renewed(tmp_path):
    day = 86_400
    ends = {"soon": f"{13 * day}x10 {90 * day}x10", "later": f"{15 * day}x20", "over": "60x20"}
    metric = "trmq_certificate_expiry_timestamp_seconds"
    series = [{"series": f'{metric}{{instance="{name}",use="server"}}', "values": values} for name, values in ends.items()]
    soon = {"instance": "soon", "use": "server"}, "The server certificate of soon expires in 13.0 days."
    over = {"instance": "over", "use": "server"}, "The server certificate of over has expired."
    checks = [expected("TrmqCertificateExpiring", 8, soon, over), expected("TrmqCertificateExpiring", 15, over)]
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks})


@pytest.mark.slow
def test_a_cluster_alerts_while_none_of_its_machines_has_a_backup_of_the_last_day(tmp_path):
    hour = 3600
    metric = "trmq_backup_last_success_timestamp_seconds"
    times = {"mq1": f"0x1700 {28 * hour}x100", "mq2": "0x1800"}
    series = [{"series": f'{metric}{{cluster="c",instance="{name}"}}', "values": values} for name, values in times.items()]
    old = {"cluster": "c"}, "The cluster c has had no successful backup for over a day."
    checks = [expected("TrmqBackupOld", 25 * 60), expected("TrmqBackupOld", 28 * 60, old), expected("TrmqBackupOld", 29 * 60)]
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks})


@pytest.mark.slow
def test_an_unfit_broker_and_an_unreachable_master_alert_while_that_lasts(tmp_path):
    names = [f'trmq_unfit{{instance="b",reason="{reason}"}}' for reason in ("slow_flush", "no_room")]
    series = [{"series": name, "values": "1x10 stale"} for name in (*names, 'trmq_proxy_master_unreachable{instance="p",broker_group="a"}')]
    unfit = {"instance": "b", "reason": "slow_flush"}, "The broker at b is unhealthy: slow_flush."
    checks = [expected("TrmqUnfit", 5, unfit), expected("TrmqUnfit", 15), expected("TrmqMasterUnreachable", 15)]
    firing = {"expr": 'count(ALERTS{alertname="TrmqMasterUnreachable"})', "eval_time": "5m", "exp_samples": [{"labels": "{}", "value": 1}]}
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks, "promql_expr_test": [firing]})


@pytest.mark.slow
def test_damage_alerts_while_it_lasts_and_a_repair_for_an_hour(tmp_path):
    values = {'trmq_damaged_parts{instance="b"}': "1x10 0x100", 'trmq_damage_repaired_total{instance="b"}': "0x10 1x100"}
    values['trmq_damage_repaired_total{instance="at_start"}'] = "1x110"
    series = [{"series": name, "values": numbers} for name, numbers in values.items()]
    damaged = {"instance": "b", "severity": "critical"}, "The data directory of the broker at b is damaged, and is not repaired yet."
    repaired = [
        ({"instance": name}, f"The broker at {name} has repaired damage in its data directory: check its disk.")
        for name in ("at_start", "b")
    ]
    checks = [expected("TrmqDamaged", 5, damaged), expected("TrmqDamaged", 15)]
    checks += [expected("TrmqDamageRepaired", 15, *repaired), expected("TrmqDamageRepaired", 90)]
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks})


@pytest.mark.slow
def test_a_clock_that_is_behind_alerts_until_it_is_set(tmp_path):
    skews = {"behind": "-60x10 0x10", "near": "2x20"}
    series = [{"series": f'trmq_clock_skew_seconds{{instance="{name}"}}', "values": values} for name, values in skews.items()]
    alert = {"instance": "behind"}, "The clock of behind differs from its broker group's by 60 s."
    checks = [expected("TrmqClockSkewed", 8, alert), expected("TrmqClockSkewed", 15)]
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks})


@pytest.mark.slow
def test_a_holder_of_the_log_alerts_with_the_command_that_releases_it(tmp_path):
    holders = 'topic="orders",consumer_group="billing"', 'topic="audit",consumer_group=""'
    series = [{"series": f'trmq_retention_held_bytes{{node_id="a",{one}}}', "values": f"{3 << 30}x17 stale"} for one in holders]
    keeps = "keeps 3GiB of the log on a"
    release = "If that group is gone, run `trmq group delete 'billing' --topic 'orders' --yes`"
    group = (
        {"node_id": "a", "topic": "orders", "consumer_group": "billing"},
        f"Topic orders {keeps}, until group billing has read it. {release}.",
    )
    topic = {"node_id": "a", "topic": "audit"}, f"Topic audit {keeps}."
    checks = [expected("TrmqRetentionHeld", 15, group, topic), expected("TrmqRetentionHeld", 25)]
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks})


@pytest.mark.slow
def test_finished_messages_do_not_make_a_disk_nearly_full(tmp_path):
    freeable = {"busy": 0.8, "backlog": 0.01}
    series = [
        {"series": f'trmq_disk_{name}_ratio{{instance="{node}"}}', "values": f"{value}x10"}
        for node in freeable
        for name, value in (("used", 0.85), ("limit", 0.9), ("freeable", freeable[node]))
    ]
    checks = [expected("TrmqDiskNearlyFull", 5, ({"instance": "backlog", "severity": "critical"}, "The disk of backlog is 85% full."))]
    promtool_agrees(tmp_path, {"input_series": series, "alert_rule_test": checks})


@pytest.mark.slow
def test_the_alerts_of_sites_name_the_standby_and_count_overlapping_tails_once(tmp_path):
    values = {
        'trmq_standby_lag_seconds{node_id="a",standby="n3"}': "90x10",
        'trmq_standby_lag_seconds{node_id="a",standby="n4"}': "0x10",
        'trmq_standby_connected{node_id="a",standby="n3"}': "1x10",
        'trmq_standby_connected{node_id="a",standby="n4"}': "0x10",
        'trmq_awaits_consent{node_id="a"}': "1x10",
        'trmq_lost_messages{node_id="a",instance="0"}': "7x10",
        'trmq_lost_messages{node_id="a",instance="1"}': "5x10",
    }
    alerts = {
        "TrmqStandbyLag": ({"standby": "n3"}, "Standby n3 of a is 1m 30s behind."),
        "TrmqStandbyMissing": ({"standby": "n4"}, "Standby n4 of a is not replicating the log."),
        "TrmqAwaitsConsent": (
            {"severity": "critical"},
            "Most voters of broker group a have lost their data: restore it, or confirm the possible loss.",
        ),
        "TrmqLostMessages": ({}, "A forced switch of a has lost 7 messages: send them again with `trmq ha resend`."),
    }
    checks = [expected(name, 8, ({"node_id": "a"} | labels, summary)) for name, (labels, summary) in alerts.items()]
    promtool_agrees(tmp_path, {"input_series": [{"series": name, "values": values[name]} for name in values], "alert_rule_test": checks})


def test_no_rule_and_no_panel_mixes_two_releases():
    assert all(labels.startswith("namespace, trmq_release, ") for labels in re.findall(r"(?<!unless max) by \((.*?)\)", RULES))
    for panel in DASHBOARD["panels"]:
        expression = panel["targets"][0]["expr"]
        assert 'trmq_release=~"$release"' in expression, panel["title"]
        assert all("trmq_release" in labels for labels in re.findall(r" by \((.*?)\)", expression)), panel["title"]


@pytest.mark.slow
def test_the_alerts_of_a_group_and_the_dashboard(tmp_path):
    group, ports = Cluster("trmq", tmp_path / "group", "vote", voterElectionTimeoutMs=3000, handOverDrainMs=0), free_ports(3)
    for broker, port in zip(group.brokers, ports, strict=True):
        broker.settings |= {"metricsExporterType": "PROM", "metricsPromExporterPort": port}
    with ExitStack() as stack:
        for server in *group.name_servers, *group.brokers:
            stack.callback(server.kill)
        group.start()
        prometheus, master = Prometheus(stack, tmp_path, ports), group.wait_for_master()
        slave = next(broker for broker in group.brokers if broker is not master)
        prometheus.clears(*ALERTS - OF_ONE_BROKER)

        slave.pause()
        sent = ask(master, SEND, send_fields("orders"), b"hello")
        commit(master, "orders", 0)
        back = {"offset": int(sent.ext["msgId"][-16:], 16), "group": "billing", "delayLevel": -1}
        assert ask(master, RequestCode.CONSUMER_SEND_MSG_BACK, back).code == 0
        names = "Down", "ReplicationLag", "ConsumerLag", "DeadLetters", "SendsFailing"
        prometheus.fires(*names, fault=lambda: ask(master, SEND, send_fields("no such topic"), b"hello"))
        slave.resume()
        commit(master, "orders", 1)
        prometheus.clears(*names)
        everything = {f"${variable['name']}": variable.get("allValue") for variable in DASHBOARD["templating"]["list"]}
        for panel in DASHBOARD["panels"]:
            expression = re.sub(r"\$\w+", lambda name: everything[name[0]], re.sub(r"\$__\w+", "5m", panel["targets"][0]["expr"]))
            prometheus.wait_until(lambda asked=expression: prometheus.query(asked), panel["title"], pause=0.2)

        slave.kill()
        prometheus.fires("ReplicasMissing")
        master.kill()
        prometheus.fires("NoMaster", "NotReady")
        slave.start()
        master.start()

        def transfer():
            now = group.wait_for_master()
            trmq("ha", "transfer", f"127.0.0.1:{(slave if now is master else master).port}", "-n", group.name_server)

        prometheus.fires("FrequentElections", fault=transfer)
        prometheus.clears(*prometheus.fired)
    assert prometheus.fired == ALERTS - OF_ONE_BROKER - BY_PROMTOOL


@pytest.mark.slow
def test_the_alerts_of_one_broker(tmp_path, disk):
    ports = free_ports(1)
    settings = KEEP | {"cleanFileForciblyEnable": "true", "mappedFileSizeCommitLog": MIB, "maxMessageSize": MIB // 2}
    with ExitStack() as stack:
        server = Server(disk / "b", metricsPort=ports[0], **settings).start()
        stack.callback(server.end)
        for _ in range(15):
            assert server.put(bytes(200_000)).code == 0
        commit(server, server.topic, 0)
        prometheus = Prometheus(stack, tmp_path, ports)
        assert not prometheus.firing() & OF_ONE_BROKER

        (disk / "ballast").write_bytes(bytes(DISK * 65 // 100))

        def freeze():
            """The broker is idle meanwhile."""
            server.process.send_signal(signal.SIGSTOP)
            time.sleep(1)  # the length of the fault
            server.process.send_signal(signal.SIGCONT)

        prometheus.fires("EventLoopBlocked", fault=freeze)
        prometheus.fires("DiskFilling")
        assert "DiskNearlyFull" not in prometheus.firing()
        prometheus.fires("DiskNearlyFull", fault=lambda: server.put(bytes(200_000)))
        (disk / "ballast").unlink()
        prometheus.clears(*OF_ONE_BROKER)
