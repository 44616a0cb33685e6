"""`trmq cluster init` and `renew`, and how their files are read. `interop/machine_pages.py` runs the cluster."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import attrs
import pytest

import trmq
from trmq.cli import run
from trmq.cli.base.session import addresses, client_user, config_file
from trmq.cli.servers.group_keys import group_keys
from trmq.cli.servers.serve_groups import plan_groups
from trmq.cli.servers.server_options import parse_options
from trmq.cli.start.mistakes import loopback_warnings
from trmq.config import load_broker
from trmq.real_host import usable_cores
from trmq.tls.authority import names_in

PAGE = Path(__file__).parents[3] / "docs/tasks/three-machines.md"
TOP = Path("trmq-cluster")


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "TRMQ_CONFIG", "NAMESRV_ADDR", "TRMQ_ACCESS_KEY", "TRMQ_SECRET_KEY":
        monkeypatch.delenv(name, raising=False)


def init(words="mq1 mq2 mq3"):
    assert run(["cluster", "init", *words.split()]) == 0


def loaded(folder, more="", **environment):
    file = TOP / folder / "trmq.conf"
    return load_broker(file.read_text() + more, str(file), environment=environment)


def files(folder=TOP):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_each_secret_is_only_where_it_is_needed_and_only_its_owner_reads_it():
    init()
    config = loaded("mq1").config
    holders = {
        config.inner_credentials.secret_key: "mq1 mq2 mq3",
        config.first_user.secret_key: "mq1 mq2 mq3 operator",
        config.application_user.secret_key: "applications mq1 mq2 mq3",
        (TOP / "ca/ca.key").read_text(): "ca",
        (TOP / "mq2/server.key").read_text(): "mq2",
    }
    for secret, folders in holders.items():
        found = sorted(path for path, content in files().items() if secret.encode() in content)
        assert [path.parent.name for path in found] == folders.split()
        assert {(path.stat().st_mode & 0o777, path.parent.stat().st_mode & 0o777) for path in found} == {(0o600, 0o700)}


@pytest.mark.parametrize(
    ("flags", "expected"),
    [("", (True, True, "SYNC_FLUSH")), ("--no-sync-flush", (True, True, "ASYNC_FLUSH")), ("--no-users", (False, False, "SYNC_FLUSH"))],
)
def test_each_protection_is_on_unless_a_flag_declines_it(flags, expected):
    init(f"mq1 mq2 mq3 {flags}")
    config = loaded("mq2").config
    assert (config.cluster_authentication_enabled, config.console_login_required, config.flush_disk_type) == expected


def test_a_machines_file_of_an_older_release_gets_each_protection():
    init()
    file = TOP / "mq1/trmq.conf"
    file.write_text(
        re.sub(r"(?m)^(clusterAuthenticationEnabled|consoleLoginRequired|bindRepliesToUser|flushDiskType)=.*", "", file.read_text())
    )
    config = loaded("mq1").config
    assert (config.cluster_authentication_enabled, config.console_login_required, config.flush_disk_type) == (True, True, "SYNC_FLUSH")
    assert config.bind_replies_to_user
    assert (TOP / "operator/metrics-token").read_text().strip() == config.metrics_token


def test_a_second_init_changes_nothing():
    init()
    before = files()
    assert run(["cluster", "init", "mq4", "mq5", "mq6"]) == 2
    assert files() == before


@pytest.mark.parametrize(
    "words",
    ["", "a b", "a b A", "a b c:9876", "a b ../c", "a b ca", "a b localhost", "a b 0.0.0.0", "a b 127.0.0.256", "a b c --groups 60"],
)
def test_bad_machines_get_one_sentence_and_no_file(words, capsys):
    assert run(["cluster", "init", *words.split()]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert not TOP.exists()


@pytest.mark.parametrize("words", ["mq1 mq2 mq3 --no-tls", "MQ-1.test. b c --no-users", "2001:db8::1 [2001:db8::2] 2001:DB8::3 --groups 4"])
def test_each_folder_is_valid_wherever_it_is_copied(words, capsys):
    init(words)
    found = list(TOP.rename("else where").glob("*/trmq.conf"))
    assert [run(["config", "check", str(file)]) for file in found] == [0] * 5
    assert capsys.readouterr().err == ""


def test_machines_give_only_defaults():
    init()
    one = loaded("mq2", "grpcServerPort=-1\nlistenPort=20911\n")
    assert (one.config.grpc_server_port, one.config.dleger_self_id) == (-1, "n1")
    assert one.config.dleger_peers == "n0-mq1:20913;n1-mq2:20913;n2-mq3:20913"
    assert one.origins["dLegerPeers"] == "derived from machines"


def test_a_file_without_machines_keeps_its_paths_and_ignores_variables_that_resemble_the_new_keys():
    environment = {"TRMQ_MACHINE": "x", "TRMQ_MACHINES": "x", "TRMQ_ACCESS_KEY": "x", "TRMQ_CONFIG": "x"}
    one = load_broker("storePathRootDir=data", "etc/broker.conf", environment=environment)
    assert one.config.store_path_root_dir == "data"
    assert [key for key, origin in one.origins.items() if origin != "default"] == ["storePathRootDir"]


def test_the_proxy_beside_an_application_does_not_take_itself_for_the_name_server():
    init()
    assert loaded("applications", NAMESRV_ADDR="127.0.0.1:9900").config.namesrv_addr == "mq1:9876;mq2:9876;mq3:9876"


def test_the_option_beats_the_variable_and_an_own_user_beats_the_file(monkeypatch):
    init()
    monkeypatch.setenv("TRMQ_CONFIG", str(TOP / "operator/trmq.conf"))
    with config_file(None):
        assert client_user().access_key == "root"
    with config_file(TOP / "applications/trmq.conf"):
        assert (client_user().access_key, addresses("mq1:9900")) == ("app", "mq1:9900")
        monkeypatch.setenv("TRMQ_ACCESS_KEY", "shop")
        monkeypatch.setenv("TRMQ_SECRET_KEY", "s3cret")
        assert client_user().access_key == "shop"


@pytest.fixture
def asked(monkeypatch):
    """Runs a command, and returns the name servers and the user with which it would connect."""

    def ask(*words):
        assert run(["topic", "list", *words]) == 0
        return found.pop()

    found = []
    monkeypatch.setattr("trmq.cli.tools.topic.with_client", lambda work, namesrv: found.append((addresses(namesrv), client_user())) or 0)
    return ask


@pytest.mark.parametrize("words", ["-n 127.0.0.1:1", "--namesrv=127.0.0.1:1"])
def test_the_variable_takes_no_password_to_another_cluster(monkeypatch, asked, words):
    init()
    monkeypatch.setenv("TRMQ_CONFIG", str(TOP / "operator/trmq.conf"))
    assert asked(*words.split()) == ("127.0.0.1:1", None)
    assert asked()[1].access_key == "root"


@pytest.mark.parametrize("file", ["broker.conf", "missing.conf"])
def test_a_scripts_own_variable_changes_nothing(monkeypatch, asked, file):
    Path("broker.conf").write_text("namesrvAddr=127.0.0.1:2")
    monkeypatch.setenv("TRMQ_CONFIG", file)
    assert asked() == ("127.0.0.1:9876", None)
    monkeypatch.setenv("NAMESRV_ADDR", "127.0.0.1:1")
    assert asked() == ("127.0.0.1:1", None)
    trmq.connect()


def test_a_cluster_file_that_cannot_be_read_leads_to_no_other_cluster(monkeypatch):
    monkeypatch.setenv("TRMQ_CONFIG", "elsewhere/trmq.conf")
    monkeypatch.setenv("NAMESRV_ADDR", "127.0.0.1:1")
    with pytest.raises(trmq.ConfigError, match=r"TRMQ_CONFIG.*elsewhere"):
        trmq.connect()


def test_asking_for_tls_keeps_the_files_authority():
    init()
    (TOP / "applications/ca.pem").unlink()
    with pytest.raises(trmq.ConfigError, match=r"ca\.pem"):
        trmq.connect(config=TOP / "applications/trmq.conf", tls=True)


@pytest.mark.parametrize("folder", ["trmq-cluster", "."])
def test_git_ignores_the_secrets_and_nothing_else(folder):
    Path("own").touch()
    init(f"mq1 mq2 mq3 --folder {folder}")
    assert subprocess.getoutput("git init -q 2>/dev/null && git status --short") == "?? own"


def test_only_a_machines_groups_wait_for_users_unasked():
    init()
    machine = loaded("mq1").config
    plain = attrs.evolve(machine, machines="", machine_name="", init_application_user="")
    assert [group_keys(config, "a", 2).get("awaitUsersOf") for config in (machine, plain)] == ["a", None]


def test_two_variables_that_name_a_cluster_are_refused(monkeypatch):
    init()
    monkeypatch.setenv("TRMQ_CONFIG", str(TOP / "operator/trmq.conf"))
    monkeypatch.setenv("NAMESRV_ADDR", "127.0.0.1:1")
    with pytest.raises(trmq.ConfigError, match="NAMESRV_ADDR"):
        trmq.connect()


def test_a_later_group_does_not_create_the_user_with_its_first_password():
    init("mq1 mq2 mq3 --groups 2")
    nodes = plan_groups(loaded("mq1").config, parse_options("serve", []), 3, None)
    assert ["--set=initApplicationGroups=0" in node.arguments for node in nodes] == [False, False, True]


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ("machineName=mq2", "does not contain mq2"),
        ("machineName=mq4", "is not in machines"),
        ("innerClientAuthenticationCredentials=", "needs innerClientAuthenticationCredentials"),
        ("tls.client.trustCertPath=other/ca/ca.pem", "has not signed"),
    ],
)
def test_a_machine_that_could_serve_nobody_is_refused(setting, named, capsys):
    init()
    init("mq1 mq2 mq3 --folder other")
    assert run(["config", "check", str(TOP / "mq1/trmq.conf"), "--set", setting]) == 2
    assert named in capsys.readouterr().err


def test_another_broker_is_only_warned_of_its_certificate(capsys):
    init()
    Path("broker.conf").write_text(f"brokerIP1=mq2\ntls.server.certPath={TOP}/mq1/server.pem\ntls.server.keyPath={TOP}/mq1/server.key")
    assert run(["config", "check", "broker.conf", "--no-users"]) == 0
    assert "does not contain mq2" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("ips", "count"),
    [
        ({"mq1": ["127.0.1.1"], "mq2": ["192.0.2.2"]}, 1),
        ({"mq1": ["127.0.1.1"]}, 1),
        ({"mq1": ["127.0.0.2"], "mq2": ["127.0.0.3"]}, 0),
        ({"mq1": ["192.0.2.1"], "localhost": ["127.0.0.1"], "mq2": []}, 0),
    ],
)
def test_a_name_on_loopback_is_named_unless_the_whole_cluster_is_there(ips, count):
    assert len([*loopback_warnings(load_broker("bindAddress=mq1").config, ips)]) == count


def test_a_renewal_changes_only_the_certificates_and_keeps_their_names():
    init("mq1 mq2 mq3 --extra-name 192.0.2.100")
    before = files()
    assert run(["cluster", "renew", "--extra-name", "mq.test"]) == 0
    assert [path.name for path, content in files().items() if before[path] != content] == ["server.pem"] * 3
    assert names_in((TOP / "mq2/server.pem").read_bytes()) == ["mq2", "192.0.2.100", "mq.test"]
    assert run(["config", "check", str(TOP / "mq2/trmq.conf")]) == 0


def test_a_renewal_replaces_a_deleted_key():
    init()
    (TOP / "mq2/server.key").unlink()
    former = (TOP / "mq2/server.pem").read_bytes()
    assert run(["cluster", "renew"]) == 0
    assert former in files(TOP / "ca").values()
    assert run(["config", "check", str(TOP / "mq2/trmq.conf")]) == 0


def test_a_renewal_with_the_ca_of_another_cluster_changes_nothing():
    init()
    init("mq1 mq2 mq3 --folder other")
    shutil.copytree("other/ca", TOP / "ca", dirs_exist_ok=True)
    before = files()
    assert run(["cluster", "renew"]) == 2
    assert files() == before


def test_the_page_is_short_and_has_the_printed_ports(capsys):
    init()
    text, ports = PAGE.read_text(), re.findall(r"(?m)^  (\S.*?)  +(\d.*)", capsys.readouterr().out)
    assert ports == re.findall(r"(?m)^\| (.*) \| (\d.*) \|", text) != []
    assert len(text.split()) < 800
    typed = "".join(re.findall(r"(?s)```sh\n(.*?)```", text.partition("## Look at")[0])).replace("echo hello | ", "")
    assert len({tuple(line.split()[:2]) for line in typed.splitlines()}) <= 5


def test_auto_counts_the_quota_of_a_unit_under_cgroup_v1(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    unit = "sys/fs/cgroup/cpu/system.slice/trmq.service/cpu.cfs"
    own = "4:cpuset:/\n3:cpu,cpuacct:/system.slice/trmq.service\n0::/"
    for name, text in {"proc/self/cgroup": own, f"{unit}_quota_us": "200000", f"{unit}_period_us": "100000"}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path) == 2
