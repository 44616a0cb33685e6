"""Test rig: tells a story to a broker with the kernel and to one without it, and compares their answers, files and counters."""

from __future__ import annotations

from simulated.broker.harness import running
from simulated.kernel.frames import fields, frame, ordinary
from simulated.kernel.paths import RawPeer, files, on_both_paths
from trmq.wire.codes import RequestCode
from trmq.wire.command import encode_request
from trmq.wire.frame import FrameDecoder

SMALL = {"mapped_file_size_commit_log": 1 << 17, "max_message_size": 2000, "max_hash_slot_num": 1500, "max_index_num": 40}
CONFIGS = [{}, {"flush_disk_type": "SYNC_FLUSH"}, {"broker_role": "SYNC_MASTER"}, {"duplicate_window_keys": 100}]
CONFIGS += [{"region_id": '华"东', "trace_on": False}, {"broker_ip1": "::1"}]
TOPICS = {"T": {}, "U": {"attributes": "+message.type=NORMAL"}, "ReadOnly": {"perm": "4"}, "Multi": {"topicFilterType": "MULTI_TAG"}}
TOPICS |= {"Compacted": {"attributes": "+cleanup.policy=COMPACTION"}, "Batches": {"attributes": "+queue.type=BatchCQ"}}


def topic_frame(name, **more):
    usual = {"topic": name, "defaultTopic": "TBW102", "readQueueNums": "4", "writeQueueNums": "4", "perm": "6", "order": "false"}
    return request(RequestCode.UPDATE_AND_CREATE_TOPIC, usual | {"topicFilterType": "SINGLE_TAG"} | more)


def request(code, ext, body=b""):
    return encode_request(code, 0, ext, body)


def codes(frames):
    return [answer.code for answer in FrameDecoder().feed(b"".join(frames))]


def plain(first, count, topic="T", **options):
    return b"".join(frame(number, fields(topic, number % 2, ordinary(number)), **options) for number in range(first, first + count))


def counts_of(broker):
    stats, offsets = broker.stats, broker.offsets
    of_sends = dict(stats.topic_puts), dict(stats.topic_bytes), stats.put_failed, sum(stats._fine)
    of_groups = sorted((*item, stats._series[item[:2]].times) for item in stats.items() if item[0].startswith("GROUP_"))
    pulled = {key: dict(queues) for key, queues in offsets.pulled.table.items()}
    of_pulls = stats.found, stats.missed, stats.transferred, of_groups, repr(offsets.table), pulled, len(broker.holds.holds)
    return (
        of_sends,
        of_pulls,
        broker.guard.report(),
        broker.opened.timers.report(),
        broker.opened.timers.admitted,
        broker.opened.transactions.report(),
    )


async def served(config, story, *arguments):
    """Returns what the story saw, the store's files and counters, and the number of messages that the kernel took."""
    async with running(**(SMALL | config)) as lab:
        peer, stats = RawPeer(lab), lab.broker.stats
        if not config.get("authentication_enabled"):
            assert codes(await peer.ask(b"".join(topic_frame(name, **more) for name, more in TOPICS.items()))) == [0] * len(TOPICS)
            await peer.ask(b"".join(plain(1000, 2, name) for name in TOPICS))  # the first send opens a queue
        before = stats.kernel_puts
        seen = await story(peer, *arguments)
        counts = counts_of(lab.broker)
    return (seen, counts, files(lab.world.host("broker").disk)), stats.kernel_puts - before


def same_on_both(config, story, *arguments):
    """Returns what the story saw, and the number of messages that the kernel took."""
    ((seen, *tuned), taken), ((pure_seen, *pure), none) = on_both_paths(served, config, story, *arguments)
    assert seen == pure_seen
    assert tuned[0] == pure[0]
    assert sorted(tuned[1]) == sorted(pure[1])
    assert [path for path, data in tuned[1].items() if data != pure[1][path]] == []
    assert none == 0
    return seen, taken


async def writes(peer, pieces):
    return [await peer.ask(piece) for piece in pieces]
