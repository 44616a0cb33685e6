"""GET_BROKER_RUNTIME_INFO: every key that `mqadmin`, the exporters and dashboards read, in the form in which they parse it.

Their parsers are strict: one missing number makes a tool drop the whole broker. So the keys for parts that trmq does not have (thread
pools, a transient store pool) are present too, with Apache's values for an idle part.

Source: ref:protocol#11.6; `AdminBrokerProcessor#prepareRuntimeInfo`, `StoreStatsService#getRuntimeInfo`.
"""

from __future__ import annotations

import msgspec

from trmq.broker.services.cluster.log_origin import HAS_MESSAGES
from trmq.broker.services.cluster.replication import TABLES_BELOW
from trmq.broker.services.stats import TIMER_DEQUEUE_NUMS, TIMER_ENQUEUE_NUMS
from trmq.broker.serving.handlers.cold import waits_for_the_disk
from trmq.broker.serving.reports import capacity
from trmq.broker.serving.switching import late_log
from trmq.broker.state.mending import damage_state
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.common import installation
from trmq.common.group_counts import GROUP_COUNT_FIELD
from trmq.message import TIMER_TOPIC
from trmq.remoting import Answer, Connection, loop_delay
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import KVTable
from trmq.wire.certificate_end import CERTIFICATE_FIELD, certificate_warning
from trmq.wire.clock import CLOCK_FIELD
from trmq.wire.codes import VERSION, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.damage import DAMAGE_FIELD
from trmq.wire.retention import SlaveRoom
from trmq.wire.signature import AWAITS_USERS

VERSION_TEXT = "V5_5_1"
POOLS = ("send", "pull", "litePull", "query", "ack")
"""Apache's thread pools; here requests never queue for a thread."""
POOL_CAPACITY = {"send": 10_000, "pull": 100_000, "litePull": 100_000, "query": 20_000, "ack": 100_000}


@waits_for_the_disk
def runtime_info(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the broker's runtime info, sorted by key. A request with `CLOCK_FIELD` gets only a reading of the clock."""
    broker = round_.broker
    opened = round_.opened
    if CLOCK_FIELD in command.ext:
        reading = msgspec.json.encode(opened.clock_keeper.reading()).decode()
        return encode_response(command, ResponseCode.SUCCESS, body=encode_body(KVTable({CLOCK_FIELD: reading})))
    # The permission to read this report must not suffice to delete messages early, or to stop the sends.
    room = command.header(SlaveRoom)
    if room.trmq_slave_id is not None and not broker.is_slave and broker.guard.is_from_broker(conn, command):
        opened.retention_policy.hear_slave(room.trmq_slave_id, room.trmq_free_below, is_full=room.trmq_is_full)
    table = _about_broker(broker) | _about_store(opened) | _about_traffic(opened) | _absent_parts()
    table |= round_.replication.report() | _about_loop() | broker.clients.conflicts.report()
    table |= broker.guard.report() | opened.owed.report() | capacity.report(round_)
    table |= opened.fitness.report() | broker.disputes.report(broker.offsets.query)
    table[DAMAGE_FIELD] = msgspec.json.encode(damage_state(broker.damage, opened.mending.value)).decode()
    table[HAS_MESSAGES] = "true" if opened.origin.has_messages else "false"
    # A broker that has never had a slave or a master may run on an empty store, in the place of a lost one.
    table[TABLES_BELOW] = round_.role.tables_below() if opened.group_file.known.slaves else ""
    for feature in opened.features:
        table |= feature.report()
    if opened.failover is not None:
        table |= opened.failover.report() | late_log.report(broker.config, opened.group_file)
    if opened.duplicates is not None:
        table |= opened.duplicates.report()
    if broker.registration.missed_master:
        table["haMissedMaster"] = broker.registration.missed_master
    if broker.topics.is_withheld and not broker.is_slave:
        table[AWAITS_USERS] = (
            f"this broker group is in no route, because it lacks users of broker group {broker.config.await_users_of}: run `trmq cluster "
            f"add {broker.config.broker_name}`"
        )
    if warning := _certificate_warning(broker):
        table[CERTIFICATE_FIELD] = warning
    if broker.group_count:
        table[GROUP_COUNT_FIELD] = str(broker.group_count)
    if broker.zone:
        table["trmqZone"] = broker.zone
    if not broker.is_slave:
        table["haReign"] = str(broker.topics.version.state_version)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(KVTable(dict(sorted(table.items())))))


def _certificate_warning(broker: BrokerProcess) -> str:
    config = broker.config
    end = broker.host.certificate_end() if hasattr(broker.host, "certificate_end") else None  # only the TLS layer has it
    return certificate_warning(config.own_host or broker.public_address, end, broker.host.wall_ms(), is_machine=config.is_machine)


def _about_broker(broker: BrokerProcess) -> dict[str, str]:
    put = broker.stats.mornings()["put"]
    get = broker.stats.mornings()["get"]
    return {
        "brokerActive": "true",
        "brokerVersion": str(VERSION),
        "brokerVersionDesc": VERSION_TEXT,
        "trmqVersion": installation.VERSION,  # the two keys above stay Apache's: its tools read abilities from them
        "bootTimestamp": str(broker.stats.boot_ms),
        "runtime": _duration(broker.host.wall_ms() - broker.stats.boot_ms),
        "startAcceptSendRequestTimeStamp": "0",
        "msgPutTotalYesterdayMorning": str(put[0]),
        "msgPutTotalTodayMorning": str(put[1]),
        "msgPutTotalTodayNow": str(put[2]),
        "msgGetTotalYesterdayMorning": str(get[0]),
        "msgGetTotalTodayMorning": str(get[1]),
        "msgGetTotalTodayNow": str(get[2]),
    }


def _about_store(opened: OpenStore) -> dict[str, str]:
    broker = opened.broker
    store = opened.store
    disk = broker.host.disk
    folder = store.config.commit_log_path
    total, free = disk.space(folder)
    ratio = str(disk.usage(folder))
    return {
        "commitLogDiskRatio": ratio,
        f"commitLogDiskRatio_{folder}": ratio,
        "consumeQueueDiskRatio": str(disk.usage(store.indexes.folder)),
        "commitLogDirCapacity": f"Total : {_readable(total)}, Free : {_readable(free)}.",
        "commitLogMinOffset": str(store.min_phy),
        "commitLogMaxOffset": str(store.max_phy),
        "dispatchBehindBytes": str(store.max_phy - store.confirm),
        "dispatchMaxBuffer": "0",
        "remainHowManyDataToFlush": _readable(store.max_phy - store.flushed),
        "earliestMessageTimeStamp": str(store.earliest_ms()),
        "storeProblem": broker.disk_full.problem(opened.store),
        "pageCacheLockTimeMills": str(round(opened.batcher.blocked_s * 1000)),
        "remainTransientStoreBufferNumbs": str((1 << 31) - 1),
    }


def _about_traffic(opened: OpenStore) -> dict[str, str]:
    stats = opened.broker.stats
    latencies = stats.latencies()
    puts = max(1, stats.puts)
    size = opened.store.max_phy - opened.phy_at_start
    transferred = stats.triple("transferred")
    return {
        "putTps": stats.triple("puts"),
        "getFoundTps": stats.triple("found"),
        "getMissTps": stats.triple("missed"),
        "getTotalTps": stats.triple("total"),
        "getTransferredTps": transferred,
        "getTransferedTps": transferred,  # sic: before 4.9
        "putMessageTimesTotal": str(puts),
        "trmqKernelPuts": str(stats.kernel_puts),
        "trmqPythonPuts": str(stats.puts - stats.kernel_puts),
        "putMessageFailedTimes": str(stats.put_failed),
        "putMessageSizeTotal": str(size),
        "putMessageAverageSize": str(size / puts),
        "putMessageDistributeTime": latencies.classes,
        "putMessageEntireTimeMax": str(round(latencies.max_ms)),
        "getMessageEntireTimeMax": str(round(stats.get_max_ms)),
        "timerEnqueueTps": str(stats.minute_rate(TIMER_ENQUEUE_NUMS, TIMER_TOPIC)),
        "timerDequeueTps": str(stats.minute_rate(TIMER_DEQUEUE_NUMS, TIMER_TOPIC)),
        "putLatency99": f"{latencies.p99_ms:.2f}",
        "putLatency999": f"{latencies.p999_ms:.2f}",
    }


def _about_loop() -> dict[str, str]:
    """trmq's own keys: the delays of the event loop since the start, in ms."""
    delay = loop_delay()
    shares = {"eventLoopDelay50": 0.5, "eventLoopDelay99": 0.99, "eventLoopDelay999": 0.999}
    table = {key: f"{delay.quantile_ms(share):.2f}" for key, share in shares.items()}
    return table | {"eventLoopDelayMax": f"{delay.longest_s * 1000:.2f}"}


def _absent_parts() -> dict[str, str]:
    """The keys of Apache's thread pools, with the values of idle ones."""
    table = {"EndTransactionQueueSize": "0", "EndTransactionThreadPoolQueueCapacity": "100000"}
    for pool in POOLS:
        table[f"{pool}ThreadPoolQueueSize"] = "0"
        table[f"{pool}ThreadPoolQueueHeadWaitTimeMills"] = "0"
        table[f"{pool}ThreadPoolQueueCapacity"] = str(POOL_CAPACITY[pool])
    return table


def _duration(ms: int) -> str:
    minutes, seconds = divmod(max(0, ms) // 1000, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    return f"[ {days} days, {hours} hours, {minutes} minutes, {seconds} seconds ]"


def _readable(count: int) -> str:
    """Bytes as Java's `MixAll.humanReadableByteCount` writes them: `0 B`, `1.5 KiB`, `98.3 GiB`."""
    if count < 1024:
        return f"{count} B"
    value = float(count)
    unit = -1
    while value >= 1024:
        value /= 1024
        unit += 1
    return f"{value:.1f} {'KMGTPE'[unit]}iB"
