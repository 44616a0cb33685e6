"""What `trmq cluster list` reads from a broker's runtime info. `test_verbs.py` runs the command."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from simulated.client.lab import NAMES, running
from trmq.cluster_ops.survey.replication import describe_member
from trmq.cluster_ops.survey.reports import ask, release, traffic
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode


@pytest.mark.parametrize(
    ("runtime", "shown"),
    [
        pytest.param({"brokerVersionDesc": "V5_5_0", "haState": "master", "trmqVersion": "0.3.1"}, "trmq 0.3.1", id="a later trmq"),
        pytest.param({"brokerVersionDesc": "V5_4_0", "haState": "following"}, "trmq 0.1.0", id="the first trmq"),
        pytest.param({"brokerVersionDesc": "V5_5_0", "eventLoopDelayMax": "0.10"}, "trmq 0.1.0", id="an earlier trmq between roles"),
        pytest.param({"brokerVersionDesc": "V4_9_8"}, "Apache 4.9.8", id="Apache"),
        pytest.param({"brokerVersionDesc": "HIGHER_VERSION"}, "HIGHER_VERSION", id="no number"),
        pytest.param({}, "", id="no answer"),
    ],
)
def test_the_release_of_a_broker(runtime: dict[str, str], shown: str) -> None:
    assert release(runtime) == shown


def test_a_broker_of_apache_that_has_just_started_has_no_rates() -> None:
    row = traffic({"putTps": "  ", "getTransferredTps": "2.5  "})
    assert (row["in_per_s"], row["out_per_s"]) == (0.0, 2.5)


def test_apache_4_spells_its_outgoing_rate_differently() -> None:
    assert traffic({"getTransferedTps": "2.5 1.0 0.5"})["out_per_s"] == 2.5


async def test_a_broker_that_wipe_write_perm_has_closed_is_read_only(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        mqadmin = RemotingClient(lab.world.host("admin"), lab.nursery)
        await mqadmin.request(f"{NAMES}:9876", RequestCode.WIPE_WRITE_PERM_OF_BROKER, {"brokerName": "a"})
        (info,) = await mq.admin.cluster()
        member = describe_member(await ask(mq, info), None, 0)
    assert member["read_only"]
