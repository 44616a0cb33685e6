"""With duplicateWindowKeys, a retry gets the answer of its first copy. A different message is stored."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, running, send_header
from simulated.broker.produce.keyed import ON, place, put, put_batch
from trmq.broker.features.dedup import duplicates, log_end, recent_keys
from trmq.broker.serving.handlers.produce import send
from trmq.common.key_window import KeyWindow
from trmq.common.record import decode_records, encode_record
from trmq.log import Store
from trmq.log.commitlog.parse import HEAD_SIZE
from trmq.sim.world import World
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode, ResponseCode


async def test_without_the_key_a_retry_is_stored_again(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        assert await put(client, "k") != await put(client, "k")


@pytest.mark.parametrize("properties", [{}, {"DELAY": "99"}, {"CLUSTER": "other"}], ids=["plain", "delayed", "forwarded"])
async def test_a_retry_at_another_queue_gets_the_first_answer(autojump_clock: MockClock, properties: dict[str, Any]) -> None:
    async with running(**ON) as lab:
        client = await lab.client()
        await put(client, "earlier", queue_id=1, **properties)
        first, end = await put(client, "k", queue_id=1, **properties), lab.broker.store.max_phy
        assert place(await client.send("T", b"x", {**properties, "UNIQ_KEY": "k"}, queue_id=2, born_timestamp=5)) == first
        assert lab.broker.store.max_phy == end
        assert b'"duplicatesAnswered":"1"' in (await client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body


@pytest.mark.parametrize("change", [{"body": b"y"}, {"topic": "U"}, {"TAGS": "t"}, {"colour": "red"}, {"DELAY": "1"}], ids=str)
async def test_a_changed_message_under_the_same_key_is_stored_and_its_retry_is_not(
    autojump_clock: MockClock, change: dict[str, Any]
) -> None:
    async with running(**ON) as lab:
        client = await lab.client()
        first, changed = await put(client, "k"), await put(client, "k", **change)
        assert first != changed == await put(client, "k", **change)


async def test_equal_hashes_drop_no_message(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send, "key_hash", lambda key: 1)
    async with running(**ON) as lab:
        client = await lab.client()
        answers = [await put(client, "a"), await put(client, "b"), await put(client, "b", topic="U"), await put_batch(client, "c")]
        assert len(set(answers)) == 4


async def test_a_retry_topic_takes_the_same_message_again(autojump_clock: MockClock) -> None:
    async with running(**ON) as lab:
        client = await lab.client()
        await client.heartbeat("g")
        assert await put(client, "k", topic="%RETRY%g") != await put(client, "k", topic="%RETRY%g")


async def test_a_batch_is_a_retry_only_if_all_its_messages_are_stored(autojump_clock: MockClock) -> None:
    keys = [f"k{number}" for number in range(120)]
    async with running(**ON) as lab:
        client = await lab.client()
        first = await put_batch(client, *keys)
        assert await put_batch(client, *keys, queue_id=1) == first
        assert (await put_batch(client, *keys[:-1], "new"))[2] == "120"
        assert (await put_batch(client, *keys[:-1], "other", "more"))[2] == "240"
        await put(client, "a", queue_id=2)
        await put(client, "b", queue_id=3)
        assert (await put_batch(client, "a", "b"))[1:3] == ("0", "361")


async def test_a_batch_whose_first_messages_end_their_queue_is_completed_there(autojump_clock: MockClock) -> None:
    async with running(**ON) as lab:
        client = await lab.client()
        begun = await put_batch(client, "a", "b")
        await put(client, "elsewhere", queue_id=1)
        whole = await put_batch(client, "a", "b", "c", "d")
        assert whole[:3] == begun[:3]
        offsets = [message.phy_offset for message in decode_records((await client.pull()).body)]
        assert [int(id[-16:], 16) for id in str(whole[3]).split(",")] == offsets
        assert await put_batch(client, "a", "b", "c", "d", queue_id=2) == whole
        assert len(bodies(await client.pull())) == 4


async def test_a_refused_send_takes_no_room_and_a_message_in_a_new_segment_is_found(autojump_clock: MockClock) -> None:
    async with running(duplicate_window_keys=3, mapped_file_size_commit_log=8192) as lab:
        client = await lab.client()
        first = [await put(client, key, bytes(5000)) for key in "ab"]
        for key in "cdef":
            assert (await client.send("T", bytes(9000), {"UNIQ_KEY": key})).code == ResponseCode.MESSAGE_ILLEGAL
        assert [await put(client, key, bytes(5000)) for key in "ab"] == first


@pytest.mark.parametrize("full", [False, True])
async def test_a_retry_waits_for_the_write_of_its_first_copy(autojump_clock: MockClock, full: bool) -> None:
    async with running(**ON) as lab:
        one, two = await lab.client("one"), await lab.client("two")
        await put(one, "earlier", b"earlier")
        lab.disk.hold = lambda: 3.0
        one.conn.oneway(310, send_header("T", "UNIQ_KEY\x01k\x02"), b"x")
        if full:
            lab.disk.fail("write", errno.ENOSPC, path="commitlog/*")
        await trio.sleep(1)
        lab.disk.hold = None
        assert (await put(two, "k", queue_id=1))[:3] == ((0, "1", "0") if full else (0, "0", "1"))
        assert lab.disk.struck


async def test_two_copies_in_one_read_are_stored_once(autojump_clock: MockClock) -> None:
    async with running(**ON) as lab:
        client = await lab.client()
        for _ in range(2):
            client.conn.oneway(310, send_header("T", "UNIQ_KEY\x01k\x02"), b"x")
        assert bodies(await client.pull()) == [b"x"]


async def test_a_refused_message_leaves_no_entry(autojump_clock: MockClock) -> None:
    async with running(**ON) as lab:
        client = await lab.client()
        await put(client, "earlier")
        lab.disk.fail("write", errno.ENOSPC, path="commitlog/*")
        assert (await client.send("T", b"x", {"UNIQ_KEY": "k"})).code == ResponseCode.SERVICE_NOT_AVAILABLE
        assert lab.broker.opened.duplicates is not None
        assert len(lab.broker.opened.duplicates.window) == 1
        assert (await put(client, "k"))[:3] == (0, "0", "1")


async def test_a_retry_waits_for_the_flush_of_its_first_copy(autojump_clock: MockClock) -> None:
    async with running(flush_disk_type="SYNC_FLUSH", **ON) as lab:
        client = await lab.client()
        await put(client, "earlier")
        lab.disk.latency = lambda op, path: 13.0 if op == "sync" and path.startswith("commitlog") else 0.0
        answers = [await put(client, "k") for _ in range(3)]
        lab.disk.latency = 0.0
        assert [answer[0] for answer in answers] == [ResponseCode.FLUSH_DISK_TIMEOUT] * 2 + [0]
        assert len({answer[1:] for answer in answers}) == 1


async def test_a_topic_that_begins_again_takes_the_message_again(autojump_clock: MockClock) -> None:
    async with running(**ON) as lab:
        client = await lab.client()
        await put(client, "k")
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == 0
        assert await put(client, "k") == await put(client, "k")
        assert bodies(await client.pull()) == [b"x"]


async def test_the_window_ends_at_its_count_and_at_its_time_whatever_the_wall_clock_says(autojump_clock: MockClock) -> None:
    async with running(duplicate_window_keys=3, duplicate_window_ms=10_000) as lab:
        client = await lab.client()
        first = [await put(client, key) for key in "abcd"]
        lab.world.host("broker").clock.skew_ms = 3_600_000
        await trio.sleep(9.9)
        assert await put(client, "b") == first[1]
        assert await put(client, "a") != first[0]
        lab.world.host("broker").clock.skew_ms = -3_600_000
        await trio.sleep(0.3)
        assert await put(client, "d") != first[3]


@pytest.mark.parametrize("skew_ms", [0, 3_600_000, -3_600_000])
async def test_a_restarted_broker_reads_the_window_from_its_log(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, skew_ms: int
) -> None:
    """The log has several segments, records that are longer than a piece, and bodies that are records themselves."""
    monkeypatch.setattr(recent_keys, "PIECE_BYTES", 700)
    world, config = World(1), ON | {"mapped_file_size_commit_log": 8192}
    async with running(world, **config) as lab:
        client = await lab.client()
        await put(client, "inner")
        inner = bytes((await client.pull()).body)
        sent: dict[str, dict[str, Any]] = {f"k{number}": {"body": inner * (1 + number * 7 % 20)} for number in range(20)}
        sent["delayed"] = {"DELAY": "1"}
        first = {key: await put(client, key, **message) for key, message in sent.items()}
        batch = await put_batch(client, "a", "b")
        await trio.sleep(2)  # the delayed message is delivered
        world.host("broker").clock.skew_ms = skew_ms
        await put(client, "after the jump")
        world.host("broker").crash("kill")
    async with running(world, **config) as lab:
        client = await lab.client("again")
        assert {key: await put(client, key, **message) for key, message in sent.items()} == first
        assert await put_batch(client, "a", "b") == batch


@pytest.mark.parametrize(("limit", "known"), [({"duplicate_window_keys": 4}, 4), (ON | {"duplicate_window_ms": 5_000}, 4)])
async def test_a_start_reads_no_more_than_the_window(autojump_clock: MockClock, limit: dict[str, Any], known: int) -> None:
    world = World(1)
    async with running(world) as lab:
        client = await lab.client()
        for number in range(10):
            await put(client, f"k{number}")
            await trio.sleep(2)
    async with running(world, **limit) as lab:
        assert lab.broker.opened.duplicates is not None
        assert len(lab.broker.opened.duplicates.window) == known


async def test_a_start_reads_no_more_than_the_window_of_a_log_without_keys(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, starts, keys = World(1), list[int](), recent_keys._keys
    async with running(world) as lab:
        client = await lab.client()
        for _ in range(10):
            await client.send("T", encode_batch([(7, bytes(500), b"")]), code=320, batch=True)
            await trio.sleep(10)
    monkeypatch.setattr(recent_keys, "PIECE_BYTES", 700)
    monkeypatch.setattr(recent_keys, "_keys", lambda data, base: keys(data, starts.append(base) or base))  # type: ignore[func-returns-value]
    async with running(world, duplicate_window_ms=5_000, **ON) as lab:
        assert min(starts) > lab.broker.store.max_phy // 2


async def test_reading_the_window_waits_for_a_file_descriptor(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    world, config = World(1), ON | {"mapped_file_size_commit_log": 8192}
    async with running(world, **config) as lab:
        client = await lab.client()
        first = [await put(client, key, bytes(5000)) for key in "abcdef"]

    async def read_at_the_limit(store: Store, window: KeyWindow, start: int, end: int, on_piece: Callable[[int], None]) -> None:
        disk = world.host("broker").disk
        disk.handles = 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recent_keys.read_keys, store, window, start, end, on_piece)
            await trio.sleep(2)
            disk.handles = None

    monkeypatch.setattr(duplicates, "read_keys", read_at_the_limit)
    async with running(world, **config) as lab:
        client = await lab.client("again")
        assert [await put(client, key, bytes(5000)) for key in "abcdef"] == first
        assert lab.disk.struck["too-many-files"]


async def test_a_body_that_imitates_a_record_drops_no_message(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_keys, "PIECE_BYTES", 700)
    world = World(1)
    async with running(world, **ON) as lab:
        client, host = await lab.client(), lab.broker.store.config.store_host
        await put(client, "earlier", b"earlier")
        at = lab.broker.store.max_phy + HEAD_SIZE + 1000
        inner = encode_record(b"T", 0, 0, at, b"x", b"UNIQ_KEY\x01k\x02", 7, 0, 0, host, 0, host, 0, 0)
        await put(client, "outer", bytes(1000) + inner, "U")
    async with running(world, **ON) as lab:
        client = await lab.client("again")
        await put(client, "k")
        assert bodies(await client.pull()) == [b"earlier", b"x"]


async def test_bodies_full_of_magic_numbers_are_not_searched(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each is followed by the start of a log offset, as in a record."""
    world, looks = World(1), list[object]()
    sent = {f"k{number}": (log_end.MAGIC_START + bytes(13)) * 200 for number in range(5)}

    def counted(*given: Any) -> Iterator[object]:
        looks.extend(found := list(log_end.heads(*given)))
        return iter(found)

    async with running(world, **ON) as lab:
        client = await lab.client()
        first = [await put(client, key, body) for key, body in sent.items()]
    monkeypatch.setattr(recent_keys, "PIECE_BYTES", 700)
    monkeypatch.setattr(recent_keys, "heads", counted)
    async with running(world, **ON) as lab:
        client = await lab.client("again")
        assert [await put(client, key, body) for key, body in sent.items()] == first
    assert len(looks) < 20


async def test_a_small_batch_reads_no_large_record(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, decode = list[int](), log_end.decode_record
    monkeypatch.setattr(log_end, "decode_record", lambda view, **named: sizes.append(len(view)) or decode(view, **named))  # type: ignore[func-returns-value]
    async with running(**ON) as lab:
        client = await lab.client()
        await put(client, "large", bytes(100_000))
        await put(client, "a", queue_id=1)
        await put_batch(client, "a", "large")
    assert 0 < max(sizes) < 1000
