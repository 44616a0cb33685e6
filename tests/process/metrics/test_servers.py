"""Each kind of server as a process, with its metrics port."""

import os
import re
import socket
import subprocess
import uuid

import pytest

from process.metrics.scraping import Scrape, get
from process.rig.ports import free_port
from process.server import SMALL_STORE_ENV, Command, trmq
from support.programs import need
from support.waiting import wait_until
from trmq.metrics.collector import STARTING

pytestmark = pytest.mark.slow
SERVERS = {
    "serve --listen-port 0 --namesrv-port 0 --store .": ("trmq_master", 1),
    "namesrv --listen-port 0 --store .": ("trmq_namesrv_topics", 0),
    "namesrv --listen-port 0 --store . --set enableControllerInNamesrv=true --set controllerDLegerPeers=n0-127.0.0.1:{}": ("trmq_ready", 2),
    "controller --peers n0-127.0.0.1:{} --store .": ("role", 3),
    "proxy --port 0 -n 127.0.0.1:{}": ("rocketmq_proxy_up", 1),
}


@pytest.mark.parametrize("words", SERVERS)
def test_a_server_tells_systemd_and_serves_what_promtool_accepts(words, tmp_path, tmp_path_factory):
    command = [*words.format(free_port()).split(), "--metrics-port", "0", "--end-with", "stdin"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{(name := uuid.uuid4())}")
        systemd.settimeout(60)
        env = SMALL_STORE_ENV | {"NOTIFY_SOCKET": f"@{name}"}
        with Command(tmp_path_factory.mktemp("logs"), *command, env=env).start(cwd=tmp_path, stdin=subprocess.PIPE) as server:
            assert systemd.recv(100) == b"READY=1"
            address = r"127\.0\.0\.1:(\d+)/metrics"
            port = int(re.search(address, server.line(address))[1])
            status = 503 if words.startswith("proxy") else 200  # its name server is not there
            wait_until(lambda: (answer := get(port, "/readyz"))[0] == status and STARTING not in answer[1], "started", despite=())
            text = get(port)[1]
            assert server.end_input() == 0
    assert Scrape(text)(SERVERS[words][0]) == SERVERS[words][1]
    advice = subprocess.run([need("promtool"), "check", "metrics"], input=text, capture_output=True, text=True).stderr
    assert not [line for line in advice.splitlines() if not re.match(r'(rocketmq|request)_\w+ use base unit "seconds"', line)]  # Apache's


@pytest.mark.parametrize(
    ("words", "settings", "statuses"),
    [
        *((words, "metricsToken=right", [401, 401, 401, 200]) for words in SERVERS),
        (next(iter(SERVERS)), "", [401] * 4),
        (next(iter(SERVERS)), "metricsTokenRequired=false", [200] * 4),
    ],
)
def test_a_server_with_users_serves_its_probes_to_all_and_its_metrics_only_for_the_token(words, settings, statuses, tmp_path):
    keys = ["authenticationEnabled=true", 'innerClientAuthenticationCredentials={"accessKey":"brokers","secretKey":"s"}', *settings.split()]
    command = [*words.format(free_port()).split(), "--metrics-port", "0", *(f"--set={key}" for key in keys)]
    with Command(tmp_path / "logs", *command, env=SMALL_STORE_ENV).start(cwd=tmp_path) as server:
        address = r"127\.0\.0\.1:(\d+)/metrics"
        port = int(re.search(address, server.line(address))[1])
        assert [get(port, token=token)[0] for token in (None, "", "wrong", "right")] == statuses
        assert get(port, "/healthz")[0] == 200
        assert ("set metricsToken" in server.errors()) == (not settings)


def test_a_proxy_that_has_only_the_brokers_user_says_why_it_refuses_scrapes(tmp_path):
    user = '--set=innerClientAuthenticationCredentials={"accessKey":"brokers","secretKey":"s"}'
    command = ["proxy", "--port", "0", "-n", f"127.0.0.1:{free_port()}", "--metrics-port", "0", user]
    with Command(tmp_path / "logs", *command, env=SMALL_STORE_ENV).start(cwd=tmp_path) as server:
        address = r"127\.0\.0\.1:(\d+)/metrics"
        assert get(int(re.search(address, server.line(address))[1]))[0] == 401
        assert "set metricsToken" in server.errors()


def test_a_busy_port_gets_one_sentence_and_no_store_is_opened(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = trmq("serve", "--store", tmp_path, "--listen-port", 0, "--namesrv-port", 0, "--metrics-port", taken.getsockname()[1])
    assert done.code == 2
    assert "metricsPort" in done.sentence
    assert set(os.listdir(tmp_path)) <= {"namesrv"}
