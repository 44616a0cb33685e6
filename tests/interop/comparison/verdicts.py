"""The commands that do not pass, each with its reason. The test checks both ways: these differ, and all others are equal."""

from __future__ import annotations

from typing import NamedTuple


class Differs(NamedTuple):
    """`only`: a pattern whose groups hold the whole difference, so that the rest is still compared. `fails`: on trmq."""

    reason: str
    only: str = ""
    fails: bool = False


OWN_KEYS = "trmq prints only the settings that it supports; Apache prints all of its settings"
NO_PASSWORD = Differs("trmq shows no password; the other columns are equal", r"^\w+ (\S+) (?:Normal|Super) ")
DIFFERS = {
    "getBrokerConfig": Differs(
        f"{OWN_KEYS}. trmq also prints `clientCallbackExecutorThreads`, a setting that it ignores, "
        "because the command `exportMetrics` reads it"
    ),
    "getNamesrvConfig": Differs(OWN_KEYS),
    "getControllerConfig": Differs(OWN_KEYS),
    "brokerStatus": Differs("trmq adds fields about replication and its event loop, and names some latency classes differently"),
    "electMaster": Differs("it works; against Apache's controller, mqadmin cannot read the answer and fails after the election"),
    "getUser": NO_PASSWORD,
    "listUser": NO_PASSWORD,
    "getBrokerLiteInfo": Differs(
        "trmq has no limit in `#Max LMQ`, and counts all topics in `#CQTableSize`; the other columns are equal",
        r"default (\d+) \d+ \d+ \d+ (\d+)",
    ),
    "getLiteGroupInfo": Differs(
        "trmq also shows the lag of a group that has no offset yet, and fills the list by lag time; Apache leaves both empty"
    ),
    "cleanExpiredCQ": Differs(
        "Apache removes a queue whose messages have all expired, so its offsets begin again at 0; trmq keeps the offsets",
        r"^broker-a 0 (\d+) (\d+)",
    ),
    "resetMasterFlushOffset": Differs("trmq's slave refuses it, because it does not act as the master; a master ignores it", fails=True),
    "copyUser": Differs("it fails, because it needs the password, which trmq does not show; use `createUser`", fails=True),
}
CONTAINER, ROCKSDB = "trmq has no broker container", "trmq has no RocksDB storage"
COLD_DATA = "trmq reads old messages in threads, and has no flow control for them"
NOT_APPLICABLE = {
    "addBroker": CONTAINER,
    "removeBroker": CONTAINER,
    "checkRocksdbCqWriteProgress": ROCKSDB,
    "rocksDBConfigToJson": ROCKSDB,
    "exportPopRecord": ROCKSDB,
    "exportMetadataInRocksDB": "it asks no server; it reads the files of a RocksDB store",
    "dumpCompactionLog": "it asks no server; it reads Apache's own files of a compaction topic",
    "startMonitoring": "it has no output and no end; it writes to its own log",
    "getColdDataFlowCtrInfo": COLD_DATA,
    "updateColdDataFlowCtrGroupConfig": COLD_DATA,
    "removeColdDataFlowCtrGroupConfig": COLD_DATA,
    "setCommitLogReadAheadMode": "trmq does not map its log into memory",
}
"""Those that the script runs must be refused with code 3 and a reason."""
ANSWER_ONLY = {
    "cleanUnusedTopic": (
        "the command removes the queues of unknown topics. The test has no such queues, so its equal output on trmq and Apache "
        "proves little. If a broker starts with queues whose topic is not in its metadata, the systems differ: "
        "trmq adds the topic again and keeps the queues; on Apache this command removes the queues"
    ),
    "switchTimerEngine": "trmq has one engine, so there is nothing to switch: it accepts `-e F`, and refuses RocksDB",
    "triggerLiteDispatch": (
        "the command makes a broker offer the waiting messages of lite topics to a consumer. In the test, trmq's and Apache's brokers have "
        "done that already, so their equal output proves little. After a read error, trmq's broker waits before it reads that lite topic "
        "again, and the command ends this wait; "
        "`tests/simulated/broker/features/test_lite_faults.py` shows that"
    ),
}
"""Commands whose output is equal, but would also be equal if the server did nothing and answered with success."""
NOTES = {
    "cloneGroupOffset": "the test clones the offsets to a consumer group that is offline",
    "consumerStatus": "the file with the consumer's state is not compared",
    "exportMetrics": "mqadmin reads `cpuNum` from the setting `clientCallbackExecutorThreads`; trmq reports 1 there, only for this command",
    "getBrokerEpoch": (
        "the test compares the output for a broker group with an empty commit log. "
        "Once the log has records, trmq's offsets differ from Apache's, because trmq also writes its metadata to the log"
    ),
    "haStatus": (
        "trmq's output equals Apache's for an idle master and slave without a controller. "
        "With a controller, trmq's offsets differ from Apache's, because trmq also writes its metadata to the log"
    ),
    "resetOffsetByTime": "the group that is online is at the end already; `tests/interop/clients/test_mqadmin.py` moves one back on trmq",
    "setConsumeMode": "a Java consumer then pops or pulls; the effect of `-q` is not compared",
    "topicList": "trmq creates Apache's system topics, also those that it does not use, such as `RMQ_SYS_ROCKSDB_*`",
    "updateBrokerConfig": "only for [some settings](../tasks/change-settings.md)",
    "updateControllerConfig": "only for `enableElectUncleanMaster`. The new master is compared, but not the epochs",
}
"""Limits of the other commands that pass."""
