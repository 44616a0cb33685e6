"""Loads the tables from config/, and makes them consistent with the log.

**No consumer offset is beyond the end of its queue.** Otherwise the group would skip the next messages. So if the log lost its end, the
offsets are lowered. Offsets that this version wrote are durable only after their messages (`metadata`). Offsets that Apache or an earlier
version wrote are compared once with each queue, which opens the queue (`offset_fit`).

A missing queue always starts at 0 again. Its messages expired before a slave copied the log, or before the queues were rebuilt. This also
applies to delay levels.

A slave may copy messages of a re-created topic while its file still has the deleted topic's offsets. So that file includes the log's end.
The offsets of a queue that began after it are set to 0.

Source: `BrokerController#initializeMetadata`; ref:store#9.
"""

from __future__ import annotations

import logging

import msgspec

from trmq.broker.base.turns import finished
from trmq.broker.features.delay import service as delay
from trmq.broker.features.pop.apache_database import expect_pops, take_over_pops
from trmq.broker.serving.positions.divergence import adopt_earlier_releases_doubt, note_new_master
from trmq.broker.serving.upkeep.removed_queues import inferred_removals, unlisted_queues
from trmq.broker.serving.upkeep.topic_removal import end_with_log
from trmq.broker.state.open_store import LoadedStore, OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.tables import offsets, topics
from trmq.broker.tables.deletion import remove_deleted_queues
from trmq.broker.tables.old_deletions import unnoted_deletions
from trmq.errors import RemoteProtocolError, StoreMismatch
from trmq.log.base.config_file import load_json_text, without_table
from trmq.log.base.deleted_topics import read_deleted_topics

from .mended_tables import replay_into_mended
from .offset_fit import Trusted, lower_offsets

logger = logging.getLogger("trmq.broker")
COMPACTION_LOGS = "compaction/compactionLog"
"""Apache's broker keeps its copies of compaction topics in this folder."""


async def load_tables(opened: OpenStore) -> LoadedStore | None:
    """Load the tables that trmq or Apache left in config/, and make them consistent with the log.

    Returns the same store, or None if a stop of the broker has interrupted that, before anything was written.
    """
    broker = opened.broker
    had_topics = load_json_text(broker.host.disk, topics.PATH) is not None
    how = opened.last_stop
    from_apache = how.startswith("apache") or not opened.identity.role  # the role is saved after the tables of the first start
    if from_apache:
        await expect_pops(broker.host.disk)
    broker.deleted.table = read_deleted_topics(broker.host.disk)
    await opened.carrier.catch_up(is_patient=True)  # the tables are fitted to the queues, which may begin with carried messages
    _read_files(broker)
    has_foreign_offsets = offsets.PATH in broker.inventory.listed.replay_from  # their source may have a longer log
    await replay_into_mended(opened)
    await adopt_earlier_releases_doubt(opened)
    if had_topics and (from_apache or not opened.identity.notes_removals):
        changed_ms = broker.topics.version.timestamp
        for name in await inferred_removals(opened.store, broker.deleted, broker.topics, broker.topics.table, changed_ms):
            broker.deleted.note(name, opened.store.max_phy)
    has_format_1 = had_topics and not from_apache and not opened.identity.offsets_follow_log
    if has_format_1 and not await _note_old_deletions(opened):
        return None
    await _fit_topics(opened, adopt=not had_topics or how not in ("clean", "new"))
    succeeds_apache = broker.topics.copied is not None and not broker.is_slave  # Apache's offsets can be beyond its own queues
    log_has_offsets = how == "trmq" and opened.identity.offsets_follow_log and not opened.store_service.report.has_lost_durable
    await _lower_offsets(opened, "all" if log_has_offsets and not succeeds_apache and not has_foreign_offsets else "none")
    await take_over_pops(opened.store, broker.offsets, broker.metadata, from_apache=from_apache)
    await _save_delay(opened)
    await broker.inventory.take_stock()
    _warn_of_replaced(opened)
    broker.guard.warn_of_idle_policies()
    if not broker.is_slave:
        _warn_of_unserved(opened)
    return LoadedStore(opened)


async def refit_tables(opened: OpenStore) -> None:
    """Make the tables in memory consistent with the log, between two rounds."""
    broker = opened.broker
    await _fit_topics(opened, adopt=False)
    log_end = broker.offsets.log_end
    if not broker.is_slave or (log_end is not None and log_end < opened.store.max_phy):
        followed_apache = broker.topics.copied is not None
        await _lower_offsets(opened, "none" if followed_apache else "unopened")
    opened.delay.fit_to_queues()
    await _save_delay(opened)


async def _lower_offsets(opened: OpenStore, trusted: Trusted) -> None:
    await lower_offsets(opened.store, opened.broker.offsets, opened.broker.metadata, trusted=trusted, is_slave=opened.broker.is_slave)


def _read_files(broker: BrokerProcess) -> None:
    """Load each table from its files. Raises `StoreMismatch` if a file cannot be used."""
    disk = broker.host.disk
    for path, load in (file for table in broker.tables for file in table.files().items()):
        try:
            load(load_json_text(disk, path, broker.metadata.whole))
        except RemoteProtocolError as error:
            raise StoreMismatch(f"{path} in the data directory cannot be used: {error}; {without_table(path)}") from None


async def _note_old_deletions(opened: OpenStore) -> bool:
    """Find and note the topics that an old version has deleted without recording it.

    Returns False if a stop has ended the reading of the log.
    """
    broker = opened.broker
    deleted = await finished(unnoted_deletions(opened.store, broker.topics, broker.rounds.stopping.is_set))
    for topic in deleted or ():
        logger.info("topic %s was deleted: its messages are still in the commit log, but consumers do not get them", topic)
        broker.deleted.note(topic, opened.store.max_phy)
    return deleted is not None


async def _fit_topics(opened: OpenStore, *, adopt: bool) -> None:
    """Make queues, deletions and topics agree. A master always adopts topics that have only queues, a slave only with `adopt`."""
    broker = opened.broker
    broker.deleted.expire(opened.store.min_phy)
    await end_with_log(opened.store, broker.deleted, broker.metadata, opened.retention)
    if broker.deleted.table:
        await remove_deleted_queues(opened.store, broker.deleted.table)
    await opened.compaction.read_seals()
    await opened.carrier.catch_up(is_patient=True)
    if not broker.is_slave:
        await _adopt_queues(opened)
    if adopt or not broker.is_slave:
        _adopt_topics(opened)


async def _save_delay(opened: OpenStore) -> None:
    """Write the delay progress if an offset differs from the file."""
    if opened.delay.moved:  # otherwise the old offsets would skip new messages after a crash
        opened.broker.metadata.mark(delay.PATH)
        await opened.broker.metadata.write_or_wait()


def _warn_of_replaced(opened: OpenStore) -> None:
    if replaced := opened.store_service.report.replaced:
        logger.warning(
            "%d messages are in no queue, so consumers do not get them: after a loss of power Apache's broker gave their queue offsets "
            "out again, and the later messages now have these offsets",
            replaced,
        )


async def prepare_master_tables(opened: OpenStore) -> bool:
    """After a promotion, raise the state version. Returns whether a loss was recorded, which must be saved before the master serves."""
    broker = opened.broker
    identity = opened.identity
    end = opened.store.max_phy
    broker.offsets.become_master()
    broker.metadata.register(offsets.PATH, broker.offsets.encode)
    if broker.offsets.supplement.is_due():  # a slave's file may hold higher offsets than its table
        broker.metadata.mark(offsets.PATH)
    has_new_loss = note_new_master(opened)
    if opened.failover is not None:
        broker.topics.take_over(opened.failover.serving.epoch)
        broker.metadata.mark(topics.PATH)
    elif identity.succeeds_another_master:
        broker.topics.take_over()
        broker.metadata.mark(topics.PATH)
        logger.info("this broker takes over as the master of %s: its log ends at %d", broker.config.broker_name, end)
    return has_new_loss


def _warn_of_unserved(opened: OpenStore) -> None:
    """Warn an operator who migrates from Apache about messages that trmq does not deliver."""
    if (
        opened.store.min_phy
        and opened.broker.host.disk.is_folder(COMPACTION_LOGS)
        and (names := opened.broker.host.disk.names(COMPACTION_LOGS))
    ):
        logger.warning(
            "trmq does not read %s/, so the compaction topics %s lack the messages that Apache's broker has removed from the commit log "
            "and keeps only in that directory. Read them from Apache's broker and send them again; then run `trmq store forget STORE "
            "compaction`, which moves that directory aside",
            COMPACTION_LOGS,
            ", ".join(names[:10]),
        )


async def _adopt_queues(opened: OpenStore) -> None:
    """Make the queues readable that have messages, but are not in the table. Queues that an operator has removed since stay out."""
    broker = opened.broker
    unlisted = await unlisted_queues(opened.store, broker.deleted, broker.topics, broker.topics.table)
    counts = {topic: queue_id + 1 for topic, queue_id, _ in sorted(unlisted)}
    for topic, count in counts.items():
        logger.warning(
            "queue %d of topic %s has messages but was missing from the topic's configuration: the broker has added the queue, so it can "
            "be read now",
            count - 1,
            topic,
        )
        broker.topics.update(msgspec.structs.replace(broker.topics.table[topic], read_queue_nums=count))


def _adopt_topics(opened: OpenStore) -> None:
    """Add the topics that have messages but no entry. This happens after a crash, a stop on a full disk, or a promotion."""
    broker = opened.broker
    indexes = opened.store.indexes
    unlisted = indexes.topics() - broker.topics.table.keys()
    found = {topic: queue_ids[-1] + 1 for topic, queue_ids in indexes.of_topics(unlisted).items()} if unlisted else {}
    compacted = opened.compaction.snapshots.topics()
    for topic, count in found.items():
        if (config := broker.topics.adopt(topic, count)) is not None and topic in compacted:
            broker.topics.update(msgspec.structs.replace(config, attributes={"cleanup.policy": "COMPACTION"}))
