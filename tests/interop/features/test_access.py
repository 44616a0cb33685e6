"""Access control with mqadmin's commands, the official Java client, and trmq's client and command line, on both kinds of broker."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import trmq.sync
from interop import jvm
from interop.access import ROOT, SETTINGS
from process.rig.cluster import Cluster

USER = "#UserName #Password #UserType #UserStatus\nshop {password} Normal enable"
ENTRIES = "#Subject #PolicyType #Resource #Actions #SourceIp #Decision"
SEEN = f"""\
createUser: done
createUser: code 16
updateUser: done
createAcl: done
updateAcl: done
createAcl: code 16
{USER}
getUser: done
{USER}
listUser: done
{ENTRIES}
User:shop Custom Topic:Shop* [Pub, Sub] [127.0.0.0/8] Allow
User:shop Custom Group:shop [Pub, Sub] [127.0.0.0/8] Allow
User:shop Custom Topic:ShopOld [All] null Deny
getAcl: done
{ENTRIES}
User:shop Custom Topic:ShopOld [All] null Deny
listAcl: done
send ShopNew: SEND_OK
send ShopOld: code 16
send Bank: code 16
batch: SEND_OK
wrong password: code 16
unsigned: code 16
retry: paid
users: code 16
configuration: {{configuration}}
deleteAcl: done
send ShopOld: SEND_OK
updateUser: done
disabled: code 16
deleteUser: done
getUser: done
listAcl: done"""
STRICTER = {"trmq": {"password": "null", "configuration": "code 16"}, "apache": {"password": "shop-secret", "configuration": "false"}}


@pytest.fixture(scope="module", params=["trmq", pytest.param("apache", marks=pytest.mark.long)])
def secured(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    running = Cluster(request.param, tmp_path_factory.mktemp(request.param), **SETTINGS).start()
    try:
        with trmq.sync.connect(running.name_server, credentials=ROOT) as mq:
            for topic in ("ShopNew", "ShopOld", "Bank", "%RETRY%shop"):
                mq.admin.create_topic(topic, queues=1)
        yield running
    finally:
        running.stop()


def test_mqadmin_and_the_java_client(secured: Cluster, tmp_path: Path) -> None:
    (tmp_path / "quiet.xml").write_text('<configuration><root level="OFF"/></configuration>')
    logs = f"-Drmq.logback.configurationFile={tmp_path}/quiet.xml"
    program = jvm.driver("Access", tmp_path, logs)
    printed = jvm.run(*program, secured.name_server, f"127.0.0.1:{secured.port}")
    lines = [" ".join(line.split()) for line in printed.splitlines() if not line.endswith(" success.")]
    assert lines == SEEN.format(**STRICTER[secured.kind]).splitlines()


def test_the_command_line(secured: Cluster, tmp_path: Path) -> None:
    def run(line: str, text: str = "", user: trmq.Credentials = ROOT) -> subprocess.CompletedProcess[str]:
        names = {"NAMESRV_ADDR": secured.name_server, "TRMQ_ACCESS_KEY": user.access_key, "TRMQ_SECRET_KEY": user.secret_key}
        command, environment = [sys.executable, "-m", "trmq", *line.split()], os.environ | names | {"HOME": str(tmp_path)}
        return subprocess.run(command, input=text, env=environment, capture_output=True, text=True)

    clerk = trmq.Credentials("clerk", "clerk secret")
    assert run("user create clerk", "clerk secret\n").returncode == 0
    assert run("user allow clerk Topic:Bank Pub,Get --ips 127.0.0.1").returncode == 0
    (entry,) = json.loads(run("user show clerk -o json").stdout)
    assert entry == {
        "user": "clerk",
        "resource": "Topic:Bank",
        "actions": "Pub,Get",
        "decision": "Allow",
        "ips": "127.0.0.1",
        "default": False,
    }
    assert run("produce Bank", "hello\n", clerk).returncode == 0
    assert run("user update clerk --no-enabled").returncode == 0
    refused = run("produce Bank", "hello\n", clerk)
    assert (refused.returncode, "code 16" in refused.stderr) == (1, True)
    assert run("user delete clerk --yes").returncode == 0
