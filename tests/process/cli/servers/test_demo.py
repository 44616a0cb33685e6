"""`trmq demo` with real processes, and its exit codes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from process.server import ANY_DISK_ENV, trmq
from process.stalls import Stalls
from trmq.cli.local import demo

pytestmark = pytest.mark.slow

RATE = 200


def test_failover(tmp_path: Path) -> None:
    """The demo reports that it kept all its promises, and leaves nothing in the temporary folder."""
    with Stalls() as stalls:
        done = trmq("demo", "failover", "--json", "--rate", RATE, env=ANY_DISK_ENV | {"TMPDIR": str(tmp_path)}, seconds=240)
    assert done.code == 0, done.err
    found = json.loads(done.out)
    assert found["lost"] == 0
    assert found["sent"] == found["acked"] + found["refused"] + found["unknown"]
    assert found["received"] >= found["acked"] > 1000
    overdue = RATE * stalls.seconds  # these are sent at once, perhaps while the restarted master waits for its slave
    assert found["acked"] - found["statuses"]["SEND_OK"] - overdue < 0.05 * found["acked"]
    assert set(found["received_from"]) == {"a-0", "a-1", "b-0"}, "the slave of group a served, the one of b had no reason to"
    timings = {"first_replicated", "producer_went_on", "consumer_on_slave", "longest_send_pause", "producer_returned", "consumer_returned"}
    assert timings <= set(found["timings_s"])
    assert found["seconds"] - stalls.seconds < 60
    for sentence in ("kill -9", "from its slave: first message", "to group a again", "from its master again", "all processes are stopped"):
        assert sentence in done.err
    assert list(tmp_path.iterdir()) == []


def test_the_slave_serves_at_the_lowest_rate_too(tmp_path: Path) -> None:
    """The consumer would hold the few messages of its pause in its cache."""
    done = trmq("demo", "failover", "--json", "--rate", 1, env=ANY_DISK_ENV | {"TMPDIR": str(tmp_path)}, seconds=240)
    assert done.code == 0, done.err
    assert json.loads(done.out)["received_from"]["a-1"] > 0


@pytest.mark.long
@pytest.mark.parametrize("mode", ["raft", "controller"])
def test_five_elections(mode: str, tmp_path: Path) -> None:
    done = trmq("demo", "failover", "--mode", mode, "--json", "--rate", 50, env=ANY_DISK_ENV | {"TMPDIR": str(tmp_path)}, seconds=240)
    assert done.code == 0, done.err
    found = json.loads(done.out)
    assert (found["lost"], found["duplicated"]) == (0, 0)
    assert found["received"] >= found["acked"] > 100
    assert done.err.count("kill -9") == 5
    assert found["applications"]["proxy"]["failed"] < found["applications"]["direct"]["failed"]
    assert 0 < found["timings_s"]["no_master_median"] <= found["timings_s"]["no_master_max"]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_the_messages_of_a_lost_site_arrive_in_the_end(tmp_path: Path) -> None:
    done = trmq("demo", "sites", "--json", "--rate", 50, env=ANY_DISK_ENV | {"TMPDIR": str(tmp_path)}, seconds=240)
    assert done.code == 0, done.err
    found = json.loads(done.out)
    assert found["received"] >= found["acked"] > 100
    assert done.err.count("a: done:") == 2
    assert "messages acknowledged after" in done.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("lost", "code"), [(0, 0), (1, 6)])
def test_the_exit_code_says_whether_something_was_lost(
    lost: int, code: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(self: demo.FailoverDemo) -> dict[str, Any]:
        (self.folder / "store").mkdir()
        return {"lost": lost}

    monkeypatch.setattr(demo.FailoverDemo, "run", run)
    monkeypatch.setattr(demo.tempfile, "mkdtemp", lambda prefix: str(tmp_path))
    assert demo.failover_demo(as_json=True) == code
    out, err = capsys.readouterr()
    assert json.loads(out) == {"lost": lost}
    assert (tmp_path / "store").exists() == bool(lost), "kept for whoever wants to know why"
    assert bool(lost) == (f"data directories and logs are in {tmp_path}" in err)
