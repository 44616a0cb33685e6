"""A program that was written for the last release finds all that it used."""

from __future__ import annotations

import pytest

from release.interface import NEEDED_PATHS, breaks
from support.releases import COMMITS, LAST_RELEASE, unpack
from support.source_tree import ROOT

ACCEPTED: dict[str, str] = {}
"""A line of the comparison -> why no program breaks. griffe also reports a default that has only got a name. A release empties this."""
PLANTED = [
    ("src/trmq/__init__.py", "    from .tls import Tls\n", "", "trmq.Tls is gone"),
    ("src/trmq/entry.py", "default_topic_queues: int = 4", "default_topic_queues: int = 8", "connect(default_topic_queues)"),
    ("src/trmq/client/send/sender.py", "SEND_TIMEOUT = 3.0", "SEND_TIMEOUT = 1.0", "default Client.producer(timeout=3.0)"),
    ("src/trmq/client/client.py", "    def topic(", "    async def topic(", "call Client.topic is not awaited"),
    ("src/trmq/sync.pyi", "def send_oneway(", "def send_one_way(", "trmq.sync.Producer.send_oneway"),
    ("src/trmq/client/admin/access.py", "def revoke(", "def withdraw(", "Access.revoke"),
    ("src/trmq/cli/servers/server_options.py", '"--bind ADDRESS"', '"--listen ADDRESS"', "flag trmq serve --bind"),
    ("src/trmq/cli/base/commands.py", '"purge":', '# "purge":', "flag trmq topic purge --yes"),
    ("src/trmq/config/broker.py", "10911", "10913", "key of the broker: listenPort=10911"),
    ("src/trmq/metrics/collector.py", '"trmq_ready"', '"trmq_is_ready"', "metric trmq_ready"),
    ("pyproject.toml", "\notel = ", "\ntracing = ", "extra otel"),
]
"""A file of 0.3.0, a text in it, its replacement, and what the comparison must then say."""


def test_the_interface_of_the_last_release_is_kept(tmp_path):
    found = breaks(unpack(LAST_RELEASE, tmp_path, *NEEDED_PATHS), ROOT)
    assert found == sorted(ACCEPTED), "\n".join(found)


@pytest.fixture
def copies(tmp_path):
    return [unpack(COMMITS["0.3.0"], tmp_path / name, *NEEDED_PATHS) for name in ("old", "new")]


def replace(file, old, new):
    assert old in file.read_text(), file
    file.write_text(file.read_text().replace(old, new))


def test_each_kind_of_break_is_found(copies):
    old, new = copies
    for file, text, replacement, _ in PLANTED:
        replace(new / file, text, replacement)
    found = "\n".join(breaks(old, new))
    assert [expected for *_, expected in PLANTED if expected not in found] == [], found


def test_inner_names_may_change_and_a_call_may_get_a_new_option(copies):
    old, new = copies
    (new / "src/trmq/client/health_check.py").rename(new / "src/trmq/client/health_report.py")
    for file in [*new.glob("src/**/*.py"), new / "src/trmq/sync.pyi"]:
        file.write_text(file.read_text().replace("health_check", "health_report"))
    replace(new / "src/trmq/entry.py", "default_topic_queues: int = 4", "default_topic_queues: int = 4, patient: bool = False")
    replace(new / "src/trmq/broker/state.py", "def now_ms(", "def present_ms(")
    assert breaks(old, new) == []
