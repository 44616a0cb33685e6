"""Failovers at rare moments, on the rig of the random search."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from simulated.failover.judged import CONTROLLER, VOTE, holds
from simulated.failover.stories import PATIENCE_S, new_master, part, roles
from trmq.raft.messages import HeartbeatAnswer
from trmq.raft.peers import Peers
from trmq.replica.epoch_transfer import FRAME
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import GetMaxOffset, QueryMessage, SearchOffset
from trmq_lab.clients import TOPIC
from trmq_lab.features.play import Run
from trmq_lab.group_clients.clients import SEND
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.settings import SEGMENT


@pytest.mark.slow
def test_a_slave_follows_a_master_that_wrote_the_same_blank_in_another_epoch() -> None:
    """The blank at the end of a segment has the same bytes, whoever writes it."""

    async def story(run: Run) -> None:
        servers, clients, (old, near, far) = run.servers, run.clients, roles(run)
        for _ in range(2):
            await clients.send(old, clients.new_body(1500))
        store = servers.serving[near].store
        run.faults.cut(old, far)
        servers.world.net.drop_after(old, near, FRAME.size + SEGMENT - store.max_phy)
        servers.nursery.start_soon(clients.send, old, clients.new_body(1500))
        await trio.sleep(0.01)
        assert store.max_phy == SEGMENT
        run.faults.cut(near)
        servers.world.net.reset(near, "c0")
        await trio.sleep(0.005)
        servers.crash(old)
        assert await clients.send(await new_master(run, old, near), clients.new_body(1500))

    holds(CONTROLLER, story)


@pytest.mark.slow
def test_a_truncation_that_met_a_full_disk_is_repeated_soon() -> None:
    async def story(run: Run) -> None:
        servers, old = run.servers, roles(run)[0]
        run.faults.cut(old)
        servers.nursery.start_soon(run.clients.send, old)
        await trio.sleep(0.05)
        part(run, old)
        await run.clients.send(await new_master(run, old))
        broker, disk = servers.serving[old], servers.world.hosts[old].disk

        def fill(moment: str, _node: str) -> None:
            if moment == "a truncation":
                disk.inodes = 0

        servers.on_moment = fill
        servers.world.net.heal()
        assert await until(lambda: broker.rounds.truncation_failure[0], PATIENCE_S)
        servers.on_moment, disk.inodes = lambda moment, node: None, None

    holds(VOTE, story)


@pytest.mark.slow
def test_a_voter_with_a_full_disk_does_not_collect_answers(monkeypatch) -> None:
    bursts, send = [0], Peers.send

    def count(self, messages) -> None:
        messages = list(messages)
        bursts.append(sum(isinstance(message, HeartbeatAnswer) for message in messages))
        send(self, messages)

    async def story(run: Run) -> None:
        old, full, other, *_ = roles(run)
        run.servers.world.hosts[full].disk.inodes = 0
        await run.faults.transfer(other)
        await new_master(run, old)
        await trio.sleep(3.5)
        run.servers.world.hosts[full].disk.inodes = None

    monkeypatch.setattr(Peers, "send", count)
    holds(VOTE, story)
    assert max(bursts) <= 12  # the heartbeats of one second


def test_a_former_master_shows_its_uncommitted_record_to_no_query() -> None:
    """A producer might take the record for stored. A new consumer group would begin after it, and skip the next message."""

    async def story(run: Run) -> None:
        servers, ask, old = run.servers, run.clients.ask, roles(run)[0]
        run.faults.cut(old)
        await ask(old, RequestCode.SEND_MESSAGE_V2, replace(SEND, properties="KEYS\x01k\x02"), b"lost")
        await trio.sleep(0.1)
        assert servers.serving[old].store.queue(TOPIC, 0).max_offset == 1
        questions = {
            RequestCode.QUERY_MESSAGE: QueryMessage(topic=TOPIC, key="k", max_num=1, begin_timestamp=0, end_timestamp=1 << 62),
            RequestCode.GET_MAX_OFFSET: GetMaxOffset(topic=TOPIC, queue_id=0),
            RequestCode.SEARCH_OFFSET_BY_TIMESTAMP: SearchOffset(topic=TOPIC, queue_id=0, timestamp=1 << 62),
        }
        assert [(await ask(old, *question)).code for question in questions.items()] == [ResponseCode.SYSTEM_BUSY] * 3

    holds(VOTE, story)


def test_a_slave_that_the_controller_cannot_hear_keeps_no_other_slave_out_of_the_set() -> None:
    async def story(run: Run) -> None:
        servers, net, (master, unheard, good) = run.servers, run.servers.world.net, roles(run)
        part(run, unheard, "c0")
        part(run, master, good)
        net.reset(master, unheard)
        await trio.sleep(1)
        assert len(servers.group.in_sync) == 1
        net.heal(master, good)
        assert await until(lambda: len(servers.group.in_sync) == 2, PATIENCE_S)

    holds(CONTROLLER, story)
