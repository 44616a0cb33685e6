"""The stores that a release has written open whole. `release/write.py` says what they hold.

The archives were written long ago, so all that was pending is due. The last release writes its stores now, from git's history:
once with servers that stop cleanly, and once with servers that are killed.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
import trio

import trmq
from process.server import CLEAN_ENV
from process.server import trmq as command
from support.releases import LAST_RELEASE, unpack
from trmq.broker.state.process import BrokerProcess
from trmq.broker.tables.log.changes import ChangeDecoder
from trmq.common.record import decode_records
from trmq.config import BrokerConfig
from trmq.message import MEMBER_TOPIC_PREFIX
from trmq.sim.world import World
from unit.golden.release import write

pytestmark = pytest.mark.slow
ARCHIVES = sorted((Path(__file__).parent / "release").glob("format-*.tar.xz"))
FRESH = {"last-release-stopped": [], "last-release-killed": ["--kill"]}
"""The stores that the last release writes -> the options of `write.py`."""
EXPECTED = {
    ("work", "billing"): ["1", "2"],
    ("later", "patient"): ["pending"],
    ("failing", "fragile"): ["retried"],
    ("%DLQ%fragile", "new"): ["dead"],
    ("timed", "clock"): ["pending"],
    ("paid", "books"): ["commit", "leave_open"],
    ("readings", "meter"): ["0", "1", "2"],
}


@pytest.fixture(scope="module")
def last_release(tmp_path_factory):
    """The variables with which a process runs the last release."""
    source = unpack(LAST_RELEASE, tmp_path_factory.mktemp("release"), "src") / "src"
    variables = {"PYTHONPATH": str(source)}
    imported = subprocess.check_output([sys.executable, "-c", "import trmq; print(trmq.__file__)"], env=CLEAN_ENV | variables, text=True)
    assert Path(imported.strip()).is_relative_to(source)
    return variables


@pytest.fixture(scope="module", params=[*ARCHIVES, *FRESH], ids=lambda each: Path(each).name)
def archive(request, tmp_path_factory):
    if request.param in ARCHIVES:
        return request.param
    written = tmp_path_factory.mktemp("written") / "stores.tar.xz"
    command_line = [sys.executable, write.__file__, written, *FRESH[request.param]]
    subprocess.run(command_line, env=CLEAN_ENV | request.getfixturevalue("last_release"), check=True)
    return written


@pytest.fixture
def stores(archive, tmp_path):
    with tarfile.open(archive) as opened:
        opened.extractall(tmp_path, filter="data")
    return tmp_path


async def commit(message):
    return True


async def gets(opening, wanted):
    """A message too many is older than the wanted ones, so it would come among them."""
    found = []
    async with opening as consumer:
        while len(found) < len(wanted):
            found.append((message := await anext(consumer)).body.decode())
            await message.ack()
    assert sorted(found) == wanted


@pytest.mark.parametrize("tables", ["files", "log", "backup", "last-releases-backup"])
async def test_every_feature_goes_on(stores, tables, request):
    if tables == "log":  # the broker must then read each kind of change
        shutil.rmtree(stores / "voter/config")
        (stores / "voter/trmq/tables-position").write_bytes(b"0\n")
        for name in "users.json", "users.json.bak", "deleted-topics.json", "deleted-topics.json.bak":
            (stores / "voter/trmq" / name).unlink(missing_ok=True)
    if tables.endswith("backup"):
        release = request.getfixturevalue("last_release") if tables == "last-releases-backup" else {}
        assert command("store", "backup", stores / "voter", stores / "backup", env=release).code == 0
        shutil.rmtree(stores / "voter")
        assert command("store", "restore", stores / "backup", stores / "voter").code == 0
    with write.broker(stores / "voter", write.voter()) as namesrv, trio.fail_after(120):
        async with trmq.connect(namesrv, credentials=trmq.Credentials(*write.ROOT_USER)) as mq:
            await write.master_of(mq)
            async with mq.producer(group="shop", checker=commit, check_topics=["paid"]), trio.open_nursery() as nursery:
                for (topic, group), wanted in EXPECTED.items():
                    nursery.start_soon(gets, mq.consumer(topic, group=group, from_where="first"), wanted)
                nursery.start_soon(gets, mq.simple_consumer("jobs", group="workers", from_where="first"), ["0", "2"])
                nursery.start_soon(gets, mq.lite_consumer("chat", ["ann", "bob"], group="gateways"), ["ann 1", "bob 0"])
            (found,), (large,) = await mq.admin.messages_by_key("orders", "k7"), await mq.admin.messages_by_key("orders", "large")
            assert (found.body.strip(), found.tag, found.properties["colour"]) == (b"7", "paid", "grün")
            assert large.body == b"compressed " * 5000
            assert sum(queue.max_offset for queue in await mq.admin.topic_stats("orders")) == 41
            assert (await mq.admin.groups())["billing"]["retryMaxTimes"] == 5
            assert "gone" not in await mq.admin.topics()
        async with trmq.connect(namesrv, credentials=trmq.Credentials("clerk", "s3cret")) as mq, mq.producer() as producer:
            await producer.send("orders", "allowed")
            with pytest.raises(trmq.SendFailed, match="permission"):
                await producer.send("work", "not allowed")
    assert command("store", "check", stores / "voter").code == 0


async def test_each_kind_of_change_is_read_from_the_log(stores):
    log = [path.read_bytes() for path in sorted((stores / "voter/commitlog").iterdir())]
    bodies = [each.body for file in log for each in records_of(file) if each.topic.startswith(MEMBER_TOPIC_PREFIX) and not each.queue_id]
    decoder = ChangeDecoder(BrokerProcess(World(0).host("b"), BrokerConfig()).tables.by_kind)
    tags = {change.__struct_config__.tag for body in bodies for change in decoder.decode(body)}
    assert tags == {"topic", "group", "forbidden", "offset", "began", "delay", "mode", "user", "deletion"}


def records_of(file):
    end = 0
    while file[end + 4 : end + 8] in (b"\xda\xa3\x20\xa7", b"\xda\xa3\x20\xab"):
        end += int.from_bytes(file[end : end + 4], "big")
    return decode_records(file[:end])


async def test_a_controller_knows_its_broker_and_its_epoch(stores):
    with write.controller(stores / "controller") as address, write.broker(stores / "elected", write.elected(address)) as namesrv:
        async with trmq.connect(namesrv) as mq:
            await write.master_of(mq)
            connection = await mq.admin._instance.remoting.connection(address)
            epoch = await connection.request(1004, {"brokerName": "a"}, b"", timeout=30)
            ids = await connection.request(1012, {"clusterName": "DefaultCluster", "brokerName": "a"}, b"", timeout=30)
    assert (int(epoch.ext["masterEpoch"]) > 1, ids.ext["nextBrokerId"]) == (True, "2")


async def test_a_snapshot_has_the_newest_message_of_each_key(stores):
    with write.broker(stores / "compacted", write.SETTINGS) as namesrv:
        async with trmq.connect(namesrv) as mq:
            await write.master_of(mq)
            async with mq.reader("prices") as reader:
                assert [(each.keys[0], each.body) for each in await reader.getmany(timeout=30)] == [("rice", b"2"), ("tea", b"4")]
