"""The kernel and the Python path give a consumer the same answers, and store the same offsets."""

from __future__ import annotations

import json
from itertools import count

import hypothesis
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from simulated.broker.secured import ROOT, SECURED, member, user
from simulated.kernel.frames import FORMS, LETTERS, ODD_NUMBERS, batch, damaged, fields, frame, mostly, ordinary, pull, pull_fields
from simulated.kernel.paths import RawPeer, needs_kernel
from simulated.kernel.stories import codes, request, same_on_both, topic_frame
from trmq.broker.serving.server import pull_runs, runs
from trmq.log.commitlog import blocks
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.signature import signature, signed_values

pytestmark = [needs_kernel, pytest.mark.slow]

BY_HEARTBEAT = {"sysFlag": "3", "subscription": None}


def heartbeat(expression="*", version=5, model="CLUSTERING"):
    tags = [] if expression == "*" else [expression]
    subscription = {"topic": "T", "subString": expression, "tagsSet": tags, "codeSet": [], "subVersion": version, "expressionType": "TAG"}
    consumer = {"groupName": "g", "consumeType": "CONSUME_PASSIVELY", "messageModel": model, "subscriptionDataSet": [subscription]}
    return request(RequestCode.HEART_BEAT, {}, json.dumps({"clientID": "c", "consumerDataSet": [consumer]}).encode())


def group_frame(**config):
    return request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, json.dumps({"groupName": "g", **config}).encode())


def send(number, topic="T"):
    return frame(number, fields(topic, 0, ordinary(number)))


async def writes(peer, pieces):
    """All before the first write-back, which takes the units of the queues out of memory."""
    return [await peer.ask(piece, 0.1) for piece in pieces]


@pytest.fixture
def answered(monkeypatch):
    """For each answer of the kernel: its next offset, less its messages. Without a filter, that is the offset of the pull.

    Each call of the kernel is recorded at once. Its answers to one shape must be equal."""
    offsets, record = [], pull_runs.PullRuns._record

    def counted(self, delivered):
        offsets.extend(next_offset - messages // answers for _, next_offset, answers, messages, _ in delivered for _ in range(answers))
        record(self, delivered)

    monkeypatch.setattr(pull_runs.PullRuns, "_record", counted)
    monkeypatch.setattr(pull_runs, "TALLIES_MAX", 1)
    return offsets


KEEPING_UP = [heartbeat(), pull(0, **BY_HEARTBEAT), pull(1, **BY_HEARTBEAT), send(1), pull(2, **BY_HEARTBEAT)]
"""Afterwards a known pull is held at offset 2."""


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("config", [{}, {"flush_disk_type": "SYNC_FLUSH"}], ids=str)
def test_the_kernel_answers_a_consumer_that_keeps_up(config, form, answered):
    pieces = [pull(0, form), pull(1, form), send(1), send(2) + send(3), pull(2, form), pull(4, form), send(4), pull(5, form)]
    seen, _ = same_on_both(config, writes, pieces)
    assert [codes(some) for some in seen] == [[0], [], [0, 0], [0, 0], [0], [], [0, 0], []]
    assert answered == [1, 2, 4]


def test_a_held_pull_moves_past_the_tags_that_it_rejects(answered):
    pieces = [
        pull(0),
        pull(1, subscription="paid"),
        send(4),
        send(6),
        send(5) + send(8),
        pull(1, subscription="paid"),
        pull(4, subscription="paid"),
    ]
    seen, _ = same_on_both({}, writes, pieces)
    assert [len(some) for some in seen] == [1, 0, 1, 1, 3, 1, 1]
    assert answered == [4, 4]


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (topic_frame("T", perm="2"), ResponseCode.NO_PERMISSION),
        (topic_frame("T", readQueueNums="0"), ResponseCode.INVALID_PARAMETER),
        (request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}) + topic_frame("T"), ResponseCode.PULL_OFFSET_MOVED),
        (request(RequestCode.UPDATE_BROKER_CONFIG, {}, b"brokerPermission=2"), ResponseCode.NO_PERMISSION),
        (group_frame(consumeEnable=False), ResponseCode.NO_PERMISSION),
        (group_frame(consumeBroadcastEnable=False) + heartbeat(model="BROADCASTING"), ResponseCode.NO_PERMISSION),
        (
            request(RequestCode.UPDATE_AND_GET_GROUP_FORBIDDEN, {"group": "g", "topic": "T", "readable": "false"}),
            ResponseCode.NO_PERMISSION,
        ),
        (
            request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"group": "g", "topic": "T", "timestamp": "0", "isForce": "true"}),
            ResponseCode.PULL_OFFSET_MOVED,
        ),
    ],
    ids=["write only", "fewer queues", "deleted", "broker write only", "group off", "broadcast", "forbidden", "reset"],
)
def test_a_change_applies_to_a_held_pull_and_to_the_next(change, code, answered):
    seen, _ = same_on_both({}, writes, [*KEEPING_UP, change, send(2), send(3), send(4), pull(2, **BY_HEARTBEAT)])
    assert code in codes([one for some in seen[5:9] for one in some])
    assert answered[:1] == [1]


def test_only_a_heartbeat_that_changes_the_subscription_ends_a_decision(answered):
    pieces = [*KEEPING_UP, heartbeat(), send(2), pull(3, **BY_HEARTBEAT), heartbeat("paid", 6), send(4), send(5)]
    seen, _ = same_on_both({}, writes, pieces)
    assert [len(some) for some in seen[-2:]] == [1, 2]
    assert answered == [1, 2]


@pytest.mark.parametrize(
    "last",
    [
        pull(1, maxMsgNums="1") + pull(2),
        pull(0, maxMsgNums="1"),
        request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}),
        request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"group": "g", "topic": "T", "timestamp": "0", "isForce": "true"}),
    ],
    ids=["two shapes in turn", "the handler answers", "deleted", "reset"],
)
def test_a_tally_of_answers_undoes_no_later_change(last):
    """`same_on_both` compares the pulled offsets and the statistics."""
    same_on_both({}, writes, [pull(0), pull(1), send(1), pull(2), send(2), last])


@pytest.mark.parametrize(
    "read",
    [
        lambda broker: broker.offsets.pulled.query("g", "T", 0),
        lambda broker: broker.stats.user_gets,
        lambda broker: broker.stats.windows("GROUP_GET_NUMS", "T@g")[0].sum,
    ],
    ids=["offset", "total", "window"],
)
def test_statistics_include_the_last_answer(read):
    async def story(peer):
        await writes(peer, [pull(0), pull(1), send(1), pull(2), send(2)])
        return read(peer.lab.broker)

    assert same_on_both({}, story)[0] == 3


def test_one_step_answers_each_connection_with_its_own_frames():
    async def story(peer):
        other = RawPeer(peer.lab)
        await writes(peer, [pull(0), pull(1)])
        await writes(other, [pull(0), pull(1, "binary") * 2])
        return await peer.ask(send(1), 0.1), await other.ask(b"", 0.1)

    assert [codes(some) for some in same_on_both({}, story)[0]] == [[0, 0], [0, 0]]


def test_a_held_pull_ends_at_its_time():
    async def story(peer):
        await writes(peer, KEEPING_UP)
        return await peer.ask(b"", 14), await peer.ask(b"", 2)

    (early, in_time), _ = same_on_both({}, story)
    assert (early, codes(in_time)) == ([], [ResponseCode.PULL_NOT_FOUND])


def test_python_reads_what_has_left_the_recent_writes(monkeypatch, answered):
    monkeypatch.setattr(blocks, "RECENT_BYTES", 600)
    seen, _ = same_on_both({}, writes, [pull(0), pull(1), *map(send, range(1, 7)), pull(2), pull(6)])
    assert (codes(seen[8] + seen[9]), answered) == ([0] * 2, [1, 6])


def inner(opaque, messages):
    return batch(opaque, [ordinary(10 * opaque + at) for at in range(messages)], topic="Batches")


@pytest.mark.parametrize(
    ("wish", "offsets"),
    [
        ({"maxMsgBytes": "9000"}, [1, 4, 6, 7]),
        ({"maxMsgBytes": "9000", "maxMsgNums": "2"}, [1, 4, 6, 7]),
        ({"maxMsgBytes": "700"}, [1, 4, 6, 7]),
        ({}, []),
        ({"maxMsgBytes": "9000", "subscription": "paid"}, []),
    ],
    ids=["unpacks", "few messages", "few bytes", "an old client", "a filter"],
)
def test_the_kernel_answers_with_whole_inner_batches_and_python_takes_them_apart(wish, offsets, answered):
    """The queue has a message at 0, batches at 1 to 3, at 4 and 5 and at 7 to 10, and a message at 6."""
    pulls = [pull(offset, topic="Batches", **wish) for offset in (0, 1, 2, 4, 5, 6, 7, 8)]
    seen, _ = same_on_both({}, writes, [*pulls[:2], inner(1, 3), inner(2, 2) + send(3, "Batches") + inner(4, 4), *pulls[2:]])
    assert [codes(some) for some in seen[4:]] == [[0]] * 6
    assert answered == offsets


def test_the_holds_of_the_kernel_count_against_the_limit():
    pieces = [pull(0), pull(1) * 3, pull(0, topic="U", queue_id=3), pull(1), send(1)]
    seen, _ = same_on_both({"holds_max": 3}, writes, pieces)
    assert [codes(some) for some in seen[1:]] == [[], [ResponseCode.PULL_NOT_FOUND], [ResponseCode.PULL_NOT_FOUND], [0] * 4]


def test_the_holds_of_the_kernel_end_with_their_connection():
    async def story(peer):
        other = RawPeer(peer.lab)
        await writes(peer, [pull(0), pull(1)])
        await writes(other, [pull(0), pull(1) * 700])
        before = len(peer.lab.broker.holds.holds)
        await other.stream.aclose()
        await trio.sleep(1)
        return before, len(peer.lab.broker.holds.holds)

    assert same_on_both({}, story)[0] == (701, 1)


def test_many_holds_of_one_queue_are_all_answered_in_steps(answered):
    seen, _ = same_on_both({}, writes, [pull(0), pull(1) * 700, send(1), send(2)])
    assert ([len(some) for some in seen], answered) == ([1, 0, 701, 1], [1] * 700)


def test_no_decision_keeps_a_large_filter_alive(answered):
    """It would outlast its group and its connection."""
    tags = " || ".join(["paid", *map(str, range(pull_runs.TAGS_MAX))])
    seen, _ = same_on_both({}, writes, [pull(0), pull(1, subscription=tags), send(1), pull(2, subscription=tags), send(5)])
    assert (codes(seen[2] + seen[4]), answered) == ([0] * 4, [])


def test_each_pull_of_a_run_needs_its_own_signature_and_right(answered):
    def signed(opaque, ext, credentials, body, code):
        ext = ext | {"AccessKey": credentials.access_key}
        return frame(
            opaque, ext | {"Signature": signature(credentials.secret_key.encode(), signed_values(ext, 0), body).decode()}, body, code
        )

    def signed_send(number):
        return signed(number, {LETTERS[name]: value for name, value in fields("T", 0, ordinary(number)).items()}, ROOT, b"hello", 310)

    def signed_pull(offset, name):
        return signed(offset, pull_fields(offset), user(name), b"", RequestCode.PULL_MESSAGE.value)

    async def story(peer):
        await member(peer.lab, "shop", "Topic:T Sub", "Group:g Sub")
        await member(peer.lab, "other", "Topic:U Sub", "Group:g Sub")
        await writes(peer, [signed_send(0), signed_pull(0, "shop"), signed_pull(1, "shop"), signed_send(1)])
        forged = signed_pull(0, "shop").replace(b'"queueOffset":"0"', b'"queueOffset":"1"')
        return await peer.ask(signed_pull(1, "shop") + forged + signed_pull(1, "other") + signed_pull(1, "shop") * 2)

    seen, _ = same_on_both(SECURED, story)
    assert sorted(codes(seen)) == [0] * 3 + [ResponseCode.NO_PERMISSION] * 2
    # The first pull of shop after the forged one could be a guess, so Python handles it.
    assert answered == [1, 1, 1]


ODD_FIELDS = {
    **dict.fromkeys(("queueOffset", "commitOffset", "maxMsgNums", "maxMsgBytes", "subVersion"), (*ODD_NUMBERS, "1", "2", "300")),
    "sysFlag": [str(flags) for flags in (0, 2, 3, 4, 5, 6, 22)],
    "suspendTimeoutMillis": ["0", "1500", "-1"],
    "subscription": ["paid", "paid || created", "||", "", None],
    "expressionType": ["SQL92", "", None],
    "topic": ["U", "Batches", "Compacted", "%RETRY%g", "New"],
    "consumerGroup": ["h", "a b"],
    "lastRead": ["", "x"],
    "ownPlace": ["true"],
}
ODD_FIELD = st.sampled_from(sorted(ODD_FIELDS)).flatmap(lambda name: st.sampled_from(ODD_FIELDS[name]).map(lambda value: {name: value}))
CHANGES = [heartbeat(), heartbeat("paid", 6), topic_frame("T"), request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})]


@st.composite
def consuming(draw):
    """Writes with sends and with pulls near the queue's end. One kind of odd pull recurs, so that its decision is used."""
    end, numbers, pieces, odd, form = 1, count(), [pull(0)], draw(ODD_FIELD), draw(st.sampled_from(FORMS))
    for _ in range(draw(st.integers(4, 12))):
        sent = draw(st.integers(0, 2))
        offsets = draw(st.lists(mostly([end], st.integers(0, end + 1), 3), max_size=2))
        pulls = [pull(offset, form, **draw(st.sampled_from([{}, odd]))) for offset in offsets]
        frames = [draw(mostly([one], damaged(one), 30)) for one in pulls] + [send(next(numbers)) for _ in range(sent)]
        pieces.append(b"".join(frames) + draw(mostly([b""], CHANGES)))
        end += sent
    return [piece for piece in pieces if piece]


def test_any_pulls(seed, answered, monkeypatch):
    monkeypatch.setattr(pull_runs, "TALLIES_MAX", 3)
    examples = []

    @hypothesis.seed(seed)
    @settings(max_examples=2 * settings.default.max_examples)
    @given(st.sampled_from([{}, {"flush_disk_type": "SYNC_FLUSH"}, {"max_transfer_bytes_on_message_in_memory": 500}]), consuming())
    def check(config, pieces):
        examples.append(same_on_both(config, writes, pieces))

    check()
    assert len(answered) > len(examples) / 2, "the pulls hardly reach the kernel"


def test_the_kernel_leaves_a_backlog_alone_until_its_consumer_has_caught_up(monkeypatch, answered):
    looks, take = count(), pull_runs.PullRuns.take
    monkeypatch.setattr(pull_runs.PullRuns, "take", lambda *arguments: (next(looks), take(*arguments))[1])
    backlog = [pull(0)] * 2 * runs.MISSES_MAX  # this message is older than the recent writes
    same_on_both({}, writes, [*backlog, pull(1), send(1), pull(2), send(2)])
    assert next(looks) == runs.MISSES_MAX + 1
    assert answered == [2]


def test_the_kernel_looks_again_at_a_consumer_that_is_never_held(monkeypatch, answered):
    monkeypatch.setattr(runs, "RETRY_AFTER_PULLS", 2 * runs.MISSES_MAX)
    same_on_both({}, writes, [*[pull(0)] * (2 * runs.MISSES_MAX + 1), send(1), pull(1)])
    assert answered == [1]


def test_the_decisions_of_earlier_groups_do_not_pile_up(monkeypatch):
    kept, decide = [], pull_runs.PullRuns._decide
    monkeypatch.setattr(pull_runs.PullRuns, "_decide", lambda self, *given: (decide(self, *given), kept.append(len(self._decided)))[0])
    same_on_both({}, writes, [pull(offset, consumerGroup=f"pod-{number}") for number in range(5) for offset in (0, 1)])
    assert max(kept) == 1
