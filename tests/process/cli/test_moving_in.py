"""`trmq serve` and `trmq config check` with the files and stores that users of Apache's broker have."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from process.server import ANY_DISK_ENV, CLEAN_ENV, trmq
from trmq.cli.servers.broker_settings import fitted
from trmq.config import load_broker
from trmq.errors import RemoteRefused
from trmq.log.consumequeue.queue_ends import ENDS_PATH, QueueEnds
from trmq.sync import connect

pytestmark = pytest.mark.slow
SMALL_INDEX = "maxHashSlotNum=1000\nmaxIndexNum=4000\nlistenPort=0\nbrokerName=a.prod\n"


@pytest.fixture
def conf(tmp_path):
    def write(text, name="broker.conf"):
        (tmp_path / name).write_text(SMALL_INDEX + text)
        return tmp_path / name

    return write


@pytest.fixture
def serving(run, tmp_path):
    @contextmanager
    def serve(file, *words, stop=signal.SIGTERM):
        """Yields the name server's address, and a list that gets the standard error."""
        process, said = run("serve", "-c", file, "--namesrv-port", 0, *words, env=CLEAN_ENV | ANY_DISK_ENV | {"HOME": str(tmp_path)}), []
        boot = process.line("The broker")
        yield re.search(r"name server is ([\d.:]+)", boot)[1], said
        assert process.end(stop) == 0, process.errors()
        said.append(process.errors())

    return serve


def send(namesrv):
    assert trmq("produce", "T", "-n", namesrv, stdin=b"one").code == 0


def stored(namesrv):
    return trmq("consume", "T", "--peek", "-n", namesrv).out


def test_the_old_spelling_of_a_size_counts_only_for_a_store_that_was_written_with_it(conf, serving, tmp_path):
    sizes = "mappedFileSizeCommitLog=1048576\nmapedFileSizeConsumeQueue=300000\n"
    with serving(conf(sizes), "--store", tmp_path / "new") as (namesrv, said):
        send(namesrv)
    assert [file.stat().st_size for file in tmp_path.glob("new/consumequeue/T/*/*")] == [6_000_000]
    assert "have no effect: mapedFileSizeConsumeQueue" in said[0]
    with serving(conf(sizes.replace("maped", "mapped")), "--store", tmp_path / "old") as (namesrv, _):
        send(namesrv)
    with serving(conf(sizes), "--store", tmp_path / "old") as (namesrv, said):
        assert stored(namesrv) == "one\n"
    assert "mapedFileSizeConsumeQueue takes effect in trmq, but Apache's broker ignores that spelling" in said[0]


def write_sparse(file, size):
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("wb") as opened:
        opened.truncate(size)


@pytest.mark.parametrize(("sizes", "counts"), [([], True), ([0], True), ([5, 1 << 20], True), ([1 << 30], False)])
def test_the_old_spelling_of_the_logs_size_counts_unless_the_log_has_the_default(tmp_path, sizes, counts):
    for number, size in enumerate(sizes):
        write_sparse(tmp_path / "commitlog" / f"{number << 20:020}", size)
    loaded = fitted(load_broker(f"storePathRootDir={tmp_path}\nmapedFileSizeCommitLog={1 << 20}"))
    assert loaded.config.mapped_file_size_commit_log == (1 << 20 if counts else 1 << 30)
    assert any("could not open this data directory with this file" in warning for warning in loaded.warnings) == counts


@pytest.mark.parametrize(
    ("files", "recorded", "expected"),
    [
        ({}, None, 300_000),
        ({0: 0}, None, 300_000),
        ({}, 300_000, 300_000),
        ({}, 6_000_000, 6_000_000),
        ({0: 20}, 6_000_000, 6_000_000),
        ({300_000: 0}, 6_000_000, 300_000),
        ({0: 400_000}, None, 6_000_000),
        ({0: 20, 300_000: 300_000}, None, 300_000),
        ({0: 300_000, 6_000_000: 6_000_000}, None, 6_000_000),
    ],
)
def test_what_is_left_of_the_queues_tells_their_size(tmp_path, files, recorded, expected):
    write_sparse(tmp_path / "commitlog" / f"{0:020}", 1 << 30)
    for position, size in files.items():
        write_sparse(tmp_path / "consumequeue/T/0" / f"{position:020}", size)
    if recorded is not None:
        (tmp_path / "trmq").mkdir()
        (tmp_path / ENDS_PATH).write_bytes(QueueEnds(incarnation=1, flushed=0, min_phy=0, file_size=recorded, ends={}).encode())
    loaded = fitted(load_broker(f"storePathRootDir={tmp_path}\nmapedFileSizeConsumeQueue=300000"))
    assert loaded.config.mapped_file_size_consume_queue == expected


@pytest.mark.parametrize(("spelling", "has_record"), [("mapped", True), ("maped", True), ("maped", False)])
def test_a_store_that_has_lost_its_queues_opens_with_the_old_spelling(conf, serving, tmp_path, spelling, has_record):
    sizes = "mappedFileSizeCommitLog=1048576\n{}FileSizeConsumeQueue=300000\n"
    store = tmp_path / "store"
    with serving(conf(sizes.format(spelling)), "--store", store) as (namesrv, _), connect(namesrv) as mq, mq.producer() as producer:
        producer.send("T", b"one")
    shutil.rmtree(store / "consumequeue")
    if not has_record:
        (store / ENDS_PATH).unlink()
    with serving(conf(sizes.format("maped")), "--store", store) as (namesrv, _):
        assert stored(namesrv) == "one\n"


def test_a_running_broker_keeps_its_log_and_its_own_name_server(conf, serving, tmp_path):
    file = conf(f"mappedFileSizeCommitLog=1048576\nstorePathRootDir={tmp_path}/s1\nstorePathCommitLog={tmp_path}/s1/commitlog")
    with serving(file) as (namesrv, _), connect(namesrv) as mq:
        assert "seems to be the log of another data directory" in trmq("serve", "-c", file, "--store", tmp_path / "s2").sentence
        with pytest.raises(RemoteRefused, match="leave the name server of its own"):
            mq.admin.update_broker_config(mq.admin.masters()[0].address, {"namesrvAddr": "127.0.0.1:1"})


def test_a_commit_log_outside_the_store_has_one_broker_and_is_not_left_behind(conf, serving, tmp_path):
    keys = f"mappedFileSizeCommitLog=1048576\nstorePathRootDir={tmp_path}/store\nstorePathCommitLog={tmp_path}/"
    with serving(file := conf(keys + "disk2")) as (namesrv, _):
        (tmp_path / "linked").mkdir()
        (tmp_path / "linked" / "commitlog").symlink_to(tmp_path / "disk2")
        assert "another broker writes its commit log in" in trmq("serve", "-c", file, "--store", tmp_path / "linked").sentence
        send(namesrv)
    assert "seems to be the log of another data directory" in trmq("serve", "-c", file, "--store", tmp_path / "other").sentence
    assert [file.name for file in (tmp_path / "disk2").iterdir()] == ["0" * 20]
    assert trmq("store", "check", tmp_path / "store").code == 0
    assert (
        "disk2 contains the commit log of this data directory: remove the setting" in trmq("config", "check", conf(keys + "disk3")).sentence
    )
    (tmp_path / "disk2").rename(tmp_path / "disk3")
    with serving(conf(keys + "disk3")) as (namesrv, _):
        assert stored(namesrv) == "one\n"


def test_a_store_in_apaches_default_folder_is_named_and_sighup_closes_a_store(conf, serving, tmp_path):
    file = conf("mappedFileSizeCommitLog=1048576")
    former = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
    try:
        with serving(file, "--store", tmp_path / "store", stop=signal.SIGHUP) as (namesrv, said):
            send(namesrv)
    finally:
        signal.signal(signal.SIGHUP, former)
    assert "~/store" not in said[0]
    assert not (tmp_path / "store" / "abort").exists()
    with serving(file) as (_, said):
        pass
    assert "~/store contains the data of an Apache broker" in said[0]


@pytest.mark.parametrize(
    "text",
    [
        "brokerRole=SLAVE\nbrokerId=1",
        "tls.server.mode=enforcing",
        "namesrvAddr=127.0.0.1:1\nenableDLegerCommitLog=true\ndLegerPeers=n0-127.0.0.1:2\ndLegerSelfId=n0 # this one",
    ],
)
def test_config_check_refuses_what_the_start_refuses(conf, tmp_path, text):
    file = conf(f"storePathRootDir={tmp_path}/store\n{text}")
    checked = trmq("config", "check", file)
    assert not (tmp_path / "store").exists()
    started = trmq("serve", "-c", file, "--log-level", "error")
    assert (checked.code, checked.err.splitlines()[-1]) == (2, started.err.splitlines()[-1])


def test_config_check_accepts_a_valid_file_and_lists_what_has_no_effect(conf, tmp_path):
    done = trmq("config", "check", file := conf("abortFile=/a"), env={"HOME": str(tmp_path)})
    assert (done.code, done.out) == (0, f"{file} is valid\n")
    assert done.sentence.endswith("have no effect: abortFile")
    assert "is not in controllerDLegerPeers" in trmq("config", "check", conf("controllerDLegerSelfId=n7"), "--namesrv").sentence


@pytest.mark.skipif(sys.platform == "win32", reason="no limit of open files")
def test_the_broker_for_tests_works_with_256_open_files():
    program = """
import resource, trmq.sync, trmq.testing
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
with trmq.testing.broker() as broker, trmq.sync.connect(broker.namesrv) as mq:
    mq.producer(timeout=30).send("T", b"one")
    with mq.consumer("T", group="g", from_where="first") as consumer:
        print(consumer.receive(timeout=30).body)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100, env=CLEAN_ENV)
    assert done.stdout == "b'one'\n", done.stderr
