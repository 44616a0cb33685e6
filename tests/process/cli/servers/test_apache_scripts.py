"""The scripts of `trmq scripts`, as set-ups for Apache RocketMQ call them. The servers stay on loopback here."""

from __future__ import annotations

import json
import os
import re
import subprocess
from contextlib import ExitStack

import pytest

from process.rig.ports import free_port
from process.rig.processes import ServerProcess
from process.server import SMALL_STORE_ENV, Finished, Server, trmq
from support.source_tree import ROOT
from support.waiting import wait_until
from trmq.cli.apache import mounts
from trmq.cli.apache.folder import scripts
from trmq.cli.servers.server_options import parse_options
from trmq.errors import ConfigError

pytestmark = pytest.mark.slow

USERS = {
    "authenticationEnabled": "true",
    "authorizationEnabled": "true",
    "innerClientAuthenticationCredentials": json.dumps({"accessKey": "brokers", "secretKey": "secret-of-the-brokers"}),
}


class Home:
    def __init__(self, folder, stack):
        self.folder, self._stack, self.bin = folder, stack, folder / "rocket mq" / "bin"
        self.env = SMALL_STORE_ENV | {"HOME": str(folder), "ROCKETMQ_HOME": "", "JAVA_TOOL_OPTIONS": ""}
        scripts(self.bin.parent)

    def write(self, name, text):
        (self.bin.parent / "conf" / name).write_text(text)

    def run(self, line, **env):
        done = subprocess.run(["sh", *line.split()], cwd=self.bin, env=self.env | env, capture_output=True, text=True, timeout=60)
        return Finished(done.returncode, done.stdout, done.stderr)

    def keys(self, line, **env):
        done = self.run(f"{line} -p", **env)
        assert done.code == 0, done.err
        return dict(line.split("=", 1) for line in done.out.splitlines())

    def start(self, line):
        loopback = {"TRMQ_BIND_ADDRESS": "127.0.0.1", "TRMQ_NAMESRV_BIND_ADDRESS": "127.0.0.1"}
        server = ServerProcess(["sh", *line.split()], self.folder / line.split()[0], loopback, inherited=self.env)
        return self._stack.enter_context(server).start(cwd=self.bin)


@pytest.fixture
def home(tmp_path):
    with ExitStack() as stack:
        yield Home(tmp_path, stack)


@pytest.mark.parametrize("lines", [["mqbroker --enable-proxy"], ["mqbroker -c ../conf/broker.conf", "mqproxy"]])
def test_the_servers_carry_a_message_through_the_proxys_one_port(home, lines):
    port = free_port(above=12)
    home.write("namesrv.conf", "listenPort=0")
    home.write("broker.conf", "brokerName=broker-a\nlistenPort=0")
    home.write("rmq-proxy.json", json.dumps({"grpcServerPort": port + 1, "remotingListenPort": port}))
    names = home.start("mqnamesrv -c ../conf/namesrv.conf")
    home.env["NAMESRV_ADDR"] = names.line("The Name Server boot success").split()[-1]
    servers = [home.start(line) for line in lines]
    servers[0].line(r"The broker\[broker-a, .*boot success")
    servers[-1].line("rocketmq-proxy startup successfully")
    wait_until(lambda: "startup successfully" in (home.folder / "logs/rocketmqlogs/proxy.log").read_text(), "the log has the line")
    assert "success." in home.run("mqadmin updateTopic -c DefaultCluster -t orders").out
    proxy = f"127.0.0.1:{port}"
    assert f'0:"{proxy}"' in home.run(f"mqadmin topicRoute -n {proxy} -t orders").out
    assert "SEND_OK" in home.run(f"mqadmin sendMessage -n {proxy} -t orders -p hello").out
    assert "hello" in trmq("consume", "orders", "-n", proxy, "--from", "first", "--count", 1).out
    assert {server.end() for server in (*reversed(servers), names)} == {0}
    assert (home.folder / "store" / "commitlog").is_dir()


@pytest.mark.parametrize("kind", ["DLedger", "jRaft"])
def test_a_controller_elects_a_master_at_the_address_that_its_file_gives_to_brokers(home, kind):
    address = f"127.0.0.1:{free_port()}"
    dledger = f"controllerDLegerPeers=n0-{address}"
    jraft = f"jRaftServerId=127.0.0.1:1\njRaftInitConf=127.0.0.1:1\njRaftControllerRPCAddr={address}"
    home.write("c", f"controllerType={kind}\ncontrollerBindAddress=127.0.0.1\n{jraft if kind == 'jRaft' else dledger}")
    assert home.start("mqcontroller -c ../conf/c").line("The Controller Server boot success").endswith(address)
    home.write("namesrv.conf", "listenPort=0")
    home.write("b", f"brokerName=a\nlistenPort={free_port(above=2)}\nenableControllerMode=true\ncontrollerAddr={address}")
    names = home.start("mqnamesrv -c ../conf/namesrv.conf").line("boot success").split()[-1]
    home.start(f"mqbroker -c ../conf/b -n {names}").line("boot success")
    wait_until(lambda: trmq("produce", "orders", "-n", names, stdin=b"hello\n").code == 0, "the broker is the master")
    assert any((home.folder / "controller").iterdir())


def test_a_controller_that_is_not_in_its_jraft_group_is_refused(home):
    home.write("c", "controllerType=jRaft\njRaftServerId=127.0.0.2:1\njRaftInitConf=127.0.0.1:1\njRaftControllerRPCAddr=127.0.0.1:2")
    assert "must list jRaftServerId" in home.run("mqcontroller -c ../conf/c").sentence


def test_a_log_folder_that_cannot_be_written_stops_no_server(home):
    (home.folder / "logs").touch()
    home.write("namesrv.conf", "listenPort=0")
    assert home.start("mqnamesrv -c ../conf/namesrv.conf").line("boot success")


def test_defaults_and_priorities_are_apaches(home):
    java = "-Xmx1g -Duser.home=/data -Dtls.server.mode=enforcing -Drocketmq.broker.diskSpaceCleanForciblyRatio=0.97"
    wanted = {"bindAddress": "0.0.0.0", "storePathRootDir": "/data/store", "tls.server.mode": "enforcing", "namesrvAddr": "variable:1"}
    home.env["NAMESRV_ADDR"] = "variable:1"
    assert home.keys("mqbroker", JAVA_OPT_EXT=java).items() >= (wanted | {"diskSpaceCleanForciblyRatio": "97"}).items()
    home.write("b", "namesrvAddr=file:1\nbindAddress=127.0.0.2")
    assert home.keys("mqbroker -c ../conf/b").items() >= {("namesrvAddr", "file:1"), ("bindAddress", "127.0.0.2")}
    assert home.keys("mqbroker -c ../conf/b -n option:1")["namesrvAddr"] == "option:1"


def test_what_apache_ignores_gets_one_warning_and_serve_still_refuses_it(home):
    home.write("b", "ofAFork=1\nautoCreateTopicEnabled=false\ntransientStorePoolEnable=true")
    done = home.run("mqbroker -c ../conf/b -p traceOn=false", JAVA_OPT="-Xmn1g")
    assert "traceOn=true" in done.out
    assert {done.err.count(word) for word in ("ofAFork", "mean autoCreateTopicEnable?", "transientStore", "traceOn", "-Xmn1g")} == {1}
    assert "ofAFork is not a setting" in trmq("config", "check", home.bin / "../conf/b").err


@pytest.mark.parametrize(
    ("line", "text", "cause"),
    [
        ("mqbroker -c", "aclEnable=true", "line 1: aclEnable"),
        ("mqbroker -c", "flushDiskType=SYNC", "line 1: flushDiskType"),
        ("mqproxy -pc", '{"enableAcl": true}', "would accept every client"),
        ("mqproxy -pc", '{"authenticationProvider": "my.Own"}', "Java classes"),
        ("mqproxy -pc", '{"proxyMode": "both"}', "local or cluster"),
        ("mqproxy -pc", '/* a\nb */{"grpcServerPort" 1}', "line 2 is not JSON"),
    ],
)
def test_a_promise_that_cannot_be_kept_is_refused(home, line, text, cause):
    home.write("file", text)
    done = home.run(f"{line} ../conf/file -p")
    assert done.code == 1
    assert cause in done.sentence


def test_the_proxys_file_does_not_weaken_its_broker(home):
    home.write("broker.conf", "".join(f"{key}={value}\n" for key, value in USERS.items()))
    home.write("rmq-proxy.json", '{"proxyMode": "LOCAL", // one process\n"authorizationEnabled": false, "rocketMQClusterName": "B",}')
    assert home.keys("mqproxy").items() >= {("authorizationEnabled", "true"), ("brokerClusterName", "DefaultCluster")}
    assert home.keys("mqproxy -pm cluster")["brokerClusterName"] == "B"


@pytest.mark.parametrize("mode", ["cluster", "local"])
def test_a_proxy_with_users_opens_no_port_at_which_it_checks_none(home, mode):
    home.write("rmq-proxy.json", json.dumps(USERS | {"remotingListenPort": 8080}))
    home.write("broker.conf", "".join(f"{key}={value}\n" for key, value in USERS.items()))
    assert "port 8080 stays closed" in home.run(f"mqproxy -pm {mode} -p").err
    assert home.keys(f"mqproxy -pm {mode}")["remotingListenPort"] == "-1"
    assert home.keys(f"mqproxy -pm {mode}", TRMQ_REMOTING_LISTEN_PORT="8080")["remotingListenPort"] == "8080"


def test_a_separate_proxy_with_a_certificate_ends_the_tls_of_remoting_clients(home):
    assert home.keys("mqproxy")["remotingTlsEndsAtProxy"] == "false"
    home.write("rmq-proxy.json", '{"tlsTestModeEnable": false}')
    assert home.keys("mqproxy")["remotingTlsEndsAtProxy"] == "true"
    assert home.keys("mqproxy", TRMQ_REMOTING_TLS_ENDS_AT_PROXY="false")["remotingTlsEndsAtProxy"] == "false"


def test_the_proxy_still_reaches_its_own_broker_after_that_has_announced_a_mapped_port(home):
    port = free_port(above=12)
    home.write("namesrv.conf", "listenPort=0")
    home.write("broker.conf", "brokerName=broker-a\nlistenPort=0")
    home.write("rmq-proxy.json", json.dumps({"grpcServerPort": port + 1, "remotingListenPort": port}))
    home.env["NAMESRV_ADDR"] = home.start("mqnamesrv -c ../conf/namesrv.conf").line("The Name Server boot success").split()[-1]
    server = home.start("mqbroker --enable-proxy")
    broker = re.findall(r", (\S+)\]", server.line(r"The broker\[broker-a, .*boot success"))[0]
    server.line("rocketmq-proxy startup successfully")
    assert "success" in home.run(f"mqadmin updateBrokerConfig -b {broker} -k listenPort -v {free_port()}").out
    assert "success." in home.run(f"mqadmin updateTopic -b {broker} -t orders").out
    wait_until(lambda: "SEND_OK" in home.run(f"mqadmin sendMessage -n 127.0.0.1:{port} -t orders -p hello").out, "a send is stored")


def test_only_an_admin_announces_another_port(home):
    admin = {"TRMQ_ACCESS_KEY": "brokers", "TRMQ_SECRET_KEY": "secret-of-the-brokers"}
    with Server(home.folder / "server", **USERS).start() as server:
        assert trmq("user", "create", "shop", "-n", server.name_server, stdin=b"secret-of-the-shop\n", env=admin).code == 0
        assert trmq("config", "set", "listenPort=1", "-n", server.name_server, env=admin).code == 1
        line = f"mqadmin updateBrokerConfig -b 127.0.0.1:{server.port} -k listenPort -v {server.port}"
        assert "CODE: 16" in home.run(line).err
        home.write("tools.yml", "accessKey: shop\nsecretKey: secret-of-the-shop")
        assert "CODE: 16" in home.run(line).err
        home.write("tools.yml", "accessKey: brokers # a Super user\r\nsecretKey: 'secret-of-the-brokers'\r\n")
        assert "success" in home.run(line).out


@pytest.mark.parametrize(("command", "remedy"), [("createUser", "`trmq user`"), ("clusterRT", "Apache's distribution")])
def test_another_command_of_mqadmin_fails_with_its_replacement(home, command, remedy):
    done = home.run(f"mqadmin {command}")
    assert done.code == 1
    assert remedy in done.sentence


def test_the_scripts_replace_only_themselves(home):
    home.write("broker.conf", "brokerName=mine")
    assert trmq("scripts", home.bin.parent).code == 0
    assert home.keys("mqbroker --enable-proxy")["brokerName"] == "mine"
    (home.bin / "mqadmin").write_text("java")
    assert trmq("scripts", home.bin.parent).code == 2
    assert (home.bin / "mqadmin").read_text() == "java"


@pytest.mark.parametrize(
    ("line", "flag"), [("serve --enable-proxy", "--grpc-port 8081"), ("proxy -pc a.json", "--remoting-port"), ("serve a=b", "--set")]
)
def test_trmqs_own_commands_name_their_flag_for_apaches_option(line, flag):
    with pytest.raises(ConfigError, match=flag):
        parse_options(line.split()[0], line.split()[1:])


@pytest.mark.parametrize("words", [[], ["--version"], ["serve", "--set", "a=b c"], ["controller"]])
def test_the_images_entry_point_still_runs_trmqs_commands(tmp_path, words):
    (tmp_path / "trmq").write_text('#!/bin/sh\nfor word; do echo "$word"; done')
    (tmp_path / "trmq").chmod(0o755)
    printed = subprocess.check_output([ROOT / "deploy/container/trmq-entry", *words], env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, text=True)
    assert printed.splitlines() == words


@pytest.mark.parametrize("program", ["trmq", "./trmq"])
def test_a_shell_that_runs_trmq_keeps_the_images_home(tmp_path, program):
    (tmp_path / "trmq").write_text('#!/bin/sh\necho "$HOME"')
    (tmp_path / "trmq").chmod(0o755)
    words, env = ["sh", "-c", f"exec {program} serve"], {"PATH": f"{tmp_path}:/usr/bin:/bin", "HOME": "/var/lib/trmq"}
    assert subprocess.check_output([ROOT / "deploy/container/trmq-entry", *words], env=env, cwd=tmp_path) == b"/var/lib/trmq\n"


@pytest.fixture
def enter(tmp_path):
    """Runs the image's entry point with programs that print their names. Without words, it gets the image's default command."""
    for name in "trmq", "mqnamesrv", "mqbroker", "mqcontroller", "mountpoint":
        (tmp_path / name).write_text('#!/bin/sh\n[ "$2" = "$MOUNT" ]' if name == "mountpoint" else f"#!/bin/sh\necho {name}")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "setenv.sh").touch()
    entry = (ROOT / "deploy/container/trmq-entry").read_text().replace("/home/rocketmq/rocketmq/bin", str(tmp_path))
    default = json.loads(re.findall(r"^CMD (.*)", (ROOT / "deploy/container/Dockerfile").read_text(), re.MULTILINE)[-1])

    def run(line, **env):
        env |= {"PATH": f"{tmp_path}:/usr/bin:/bin", "HOME": str(tmp_path)}
        return subprocess.run(["sh", "-c", entry, "entry", *(line.split() or default)], env=env, capture_output=True, text=True, check=True)

    return run


@pytest.mark.parametrize(
    ("line", "env", "program"),
    [
        ("", {}, "trmq"),
        ("", {"NODE_ROLE": "nameserver"}, "mqnamesrv"),
        ("", {"NODE_ROLE": "broker"}, "mqbroker"),
        ("", {"NODE_ROLE": "controller"}, "mqcontroller"),
        ("", {"NODE_ROLE": "worker"}, "trmq"),
        ("serve", {"NODE_ROLE": "broker"}, "trmq"),
        ("controller", {}, "trmq"),
        ("controller", {"NODE_ROLE": "controller"}, "trmq"),
        ("mqcontroller", {}, "mqcontroller"),
        ("", {"NODE_ROLE": "broker", "TRMQ_STORE_PATH_ROOT_DIR": "/data"}, "trmq"),
        ("", {"NODE_ROLE": "nameserver", "TRMQ_storePathCommitLog": "/data"}, "trmq"),
        ("", {"NODE_ROLE": "broker", "TRMQ_BROKER_NAME": "b"}, "mqbroker"),
    ],
)
def test_the_images_entry_point_follows_the_role(enter, line, env, program):
    assert enter(line, **env).stdout.split() == [program]


@pytest.mark.parametrize("role", ["nameserver", "broker", "controller"])
def test_a_container_with_trmqs_own_store_ignores_the_role(enter, tmp_path, role):
    (tmp_path / ".trmq/store").mkdir(parents=True)
    assert enter("", NODE_ROLE=role).stdout == "trmq\n"


def test_a_container_without_a_command_says_that_it_ignores_a_mounted_store(enter):
    assert "will not last in the mounted /opt/store" in enter("", MOUNT="/opt/store").stderr
    assert enter("").stderr == ""


def test_git_for_windows_keeps_the_line_ends_of_the_images_scripts():
    files = [str(file.relative_to(ROOT)) for file in (ROOT / "deploy/container").iterdir()]
    lines = subprocess.check_output(["git", "check-attr", "eol", *files], cwd=ROOT, text=True).splitlines()
    assert lines == [f"{file}: eol: lf" for file in files]


@pytest.mark.parametrize(
    ("mounted", "is_writable", "store", "remedy"),
    [
        (["opt/store"], True, "opt/store", None),
        (["opt"], True, "opt/store", None),
        (["home/store", "opt/store"], True, "home/store", None),
        (["opt/store"], False, "home/store", "run the broker as its owner"),
        ([], True, "home/store", "mount a volume there"),
    ],
)
def test_the_broker_uses_another_images_mounted_store_or_warns(tmp_path, monkeypatch, mounted, is_writable, store, remedy):
    (tmp_path / "opt/store").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv(mounts.IMAGE_STORES, f"{tmp_path}/root/store:{tmp_path}/opt/store")
    monkeypatch.setattr(os.path, "ismount", lambda path: path in [tmp_path / name for name in mounted])
    monkeypatch.setattr(os, "access", lambda *_: is_writable)
    assert mounts.default_store() == tmp_path / store
    warning = mounts.loss_warning(tmp_path / store)
    assert warning is None if remedy is None else remedy in warning
    monkeypatch.delenv(mounts.IMAGE_STORES)
    assert mounts.default_store() == tmp_path / "home/store"
    assert mounts.loss_warning(tmp_path / "home/store") is None
