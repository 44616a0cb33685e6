"""A broker's configuration as `trmq serve` uses it: the loaded keys, fitted to the stores on this machine."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import attrs

from trmq.cli.base.common import folder_of, text_of
from trmq.cli.base.group_stores import log_inside, log_of, store_of
from trmq.cli.start.mistakes import with_certificate_checked
from trmq.cli.start.open_ports import refuse_open_broker
from trmq.common.store_layout import ABORT, CHECKPOINT, COMMIT_LOG, QUEUES, TOPICS
from trmq.config import BrokerConfig, Loaded, load_broker
from trmq.config.load import ALIASES, attributes
from trmq.errors import ConfigError
from trmq.grpc import check_installed
from trmq.real_host import claim_folder
from trmq.store_ops.store_folder import log_files, refuse_unrestored

from .small_files import with_small_files

APACHE_STORE = "~/store"
LOG_SIZE = "mappedFileSizeCommitLog"


def broker_settings(file: Path | None, flags: Mapping[str, object]) -> Loaded[BrokerConfig]:
    """Load a broker's configuration from its file, the environment and the flags, and fit it to the store.

    This changes no file. Raises `ConfigError`.
    """
    return fitted(load_broker(*text_of(file, "broker.conf"), environment=os.environ, flags=flags))


def fitted(loaded: Loaded[BrokerConfig]) -> Loaded[BrokerConfig]:
    """Fit the configured file sizes to the store and its disk, and check that the broker can start there.

    Raises `ConfigError` if gRPC is wanted but not installed, or if the store is a backup or an unfinished restore.
    """
    loaded = with_small_files(_with_old_sizes(loaded))
    if loaded.config.grpc_server_port >= 0:
        check_installed()
    refuse_unrestored(store_of(loaded.config))
    # trmq's default store is not Apache's. A user who replaces Apache's broker would otherwise see an empty broker, and no reason.
    if not loaded.config.store_path_root_dir and _is_store(folder_of(Path(APACHE_STORE))):
        warning = (
            f"{APACHE_STORE} contains the data of an Apache broker, but this broker uses {store_of(loaded.config)}: to serve its "
            f"messages, stop the Apache broker and give --store {APACHE_STORE}"
        )
        loaded = attrs.evolve(loaded, warnings=(*loaded.warnings, warning))
    return loaded


def serve_settings(options: Namespace) -> Loaded[BrokerConfig]:
    """Load the configuration of `trmq serve`, and check it unless a supervisor runs this broker. Raises `ConfigError`."""
    loaded = broker_settings(options.config, options.flags)
    if loaded.config.is_client_file:
        raise ConfigError(
            "a file without machineName is for clients and `trmq proxy`: give `trmq serve` the configuration file of this machine"
        )
    if options.supervised:
        return loaded
    refuse_open_broker(loaded, no_users=options.no_users)
    return with_certificate_checked(loaded)


def _is_store(folder: Path) -> bool:
    """Whether the folder holds a broker's store. A store without messages has no log yet, but it has topics."""
    return bool(log_files(folder / COMMIT_LOG)) or os.path.isfile(folder / TOPICS)


def _with_old_sizes(loaded: Loaded[BrokerConfig]) -> Loaded[BrokerConfig]:
    """Decide whether a file size with an old spelling, such as mapedFileSizeCommitLog, counts for this store.

    Apache ignores the old spellings, so its store has files of the default size. That store must open with the same configuration file.
    So the setting is dropped for a store that was written without it. Otherwise it counts, with a warning.
    """
    # The log comes first, because the small size of queue files depends on it.
    for setting in sorted(loaded.old_sizes, key=lambda setting: ALIASES[setting.key] != LOG_SIZE):
        key = ALIASES[setting.key]
        config = loaded.config
        attribute = attributes(BrokerConfig)[key]
        # Another setting has overridden the old spelling, or the size is the default anyway.
        if loaded.origins[key] != setting.origin or getattr(config, attribute.name) == attribute.default:
            continue
        default: dict[str, Any] = {attribute.name: attribute.default}
        origins = {**loaded.origins, key: "default"}
        without = attrs.evolve(loaded, config=attrs.evolve(config, **default), origins=origins, unneeded=(*loaded.unneeded, setting.key))
        if key == LOG_SIZE:
            # It counts for a new store too: a slave can only join with the segment size of its master.
            counts = not any(file.stat().st_size == attribute.default for file in _segments(config)[:1])
        else:
            counts = _queues_need_size(config, with_small_files(without).config.mapped_file_size_consume_queue)
        if counts:
            harm = "Apache's broker ignores that spelling, and could not open this data directory with this file"
            warning = f"{setting.origin}: {setting.key} takes effect in trmq, but {harm}: write {key} on all brokers, or on none"
            loaded = attrs.evolve(loaded, warnings=(*loaded.warnings, warning))
        else:
            loaded = without
    return loaded


def _segments(config: BrokerConfig) -> list[Path]:
    return log_files(folder_of(Path(config.store_path_commit_log or store_of(config) / COMMIT_LOG)))


def _queues_need_size(config: BrokerConfig, otherwise: int) -> bool:
    """Whether the store's queue files have the configured size, and not the size `otherwise`. False for a new store.

    Any file may be truncated or lost, so the strongest evidence that is left decides. Without any, a store with a log keeps the setting.
    """
    configured = config.mapped_file_size_consume_queue
    store = store_of(config)
    lengths = set()
    positions = set()
    for queue in store.glob(f"{QUEUES}/*/*"):
        for file in log_files(queue):
            with suppress(FileNotFoundError):  # a running broker has just deleted it
                lengths.add(file.stat().st_size)
                positions.add(int(file.name))
    # A truncated file may have the smaller size by chance.
    if whole := lengths & {configured, otherwise}:
        return max(whole) != otherwise
    # The name of a file is a multiple of its size.
    longest = max(lengths, default=0)
    possible = [size for size in (configured, otherwise) if longest <= size and not any(position % size for position in positions)]
    if len(possible) == 1:
        return possible != [otherwise]
    if (recorded := _recorded_queue_size(store)) is not None:
        return recorded != otherwise
    return bool(lengths or _segments(config))


def _recorded_queue_size(store: Path) -> int | None:
    """The size of the store's queue files at its last clean stop, or None if that is unknown."""
    from trmq.log.consumequeue.queue_ends import ENDS_PATH, recorded_file_size

    try:
        return recorded_file_size((store / ENDS_PATH).read_bytes())
    except OSError:
        return None


def log_elsewhere(config: BrokerConfig) -> Path | None:
    """Return the folder of the commit log if it lies outside the store, or else None.

    Raises `ConfigError` if that log and the store do not belong together.
    """
    store = store_of(config)
    log = folder_of(Path(config.store_path_commit_log))
    if log_inside(config) is not None:
        return None
    if store.resolve().is_relative_to(log.resolve()):
        raise ConfigError(f"storePathCommitLog={log} contains the data directory {store}: give the commit log a directory of its own")
    if (link := store / COMMIT_LOG).resolve() == log.resolve():
        return log
    if log_files(link):
        remedy = "remove the setting, or move the log with `trmq store backup` and `trmq store restore --commit-log`"
        raise ConfigError(f"storePathCommitLog is {log}, but {link.resolve()} contains the commit log of this data directory: {remedy}")
    # The log lies in another broker's store, or it has records although no broker has ever run on this store.
    if _was_opened(log.parent) or (log_files(log) and not _was_opened(store)):
        remedy = f"give each broker its own directory; if the log belongs to this broker, run `ln -s {log} {link}`"
        raise ConfigError(
            f"storePathCommitLog={log} seems to be the log of another data directory than {store}, which this broker uses: {remedy}"
        )
    return log


def _was_opened(store: Path) -> bool:
    """Whether a broker runs in this folder, or has done so."""
    return (store / ABORT).is_file() or (store / CHECKPOINT).is_file()


def with_linked_log(config: BrokerConfig) -> BrokerConfig:
    """Link a commit log outside the store into it, so that the broker and the tools find it there.

    Returns the configuration with absolute paths. Raises `ConfigError`.
    """
    store = store_of(config)
    if (log := log_elsewhere(config)) is None:
        inside = config.store_path_commit_log and str(log_of(config))
        return attrs.evolve(config, store_path_root_dir=str(store), store_path_commit_log=inside)
    link = store / COMMIT_LOG
    try:
        log.mkdir(0o700, parents=True, exist_ok=True)
        if not claim_folder(log):
            raise ConfigError(f"another broker writes its commit log in {log}: give each broker its own storePathCommitLog")
        if link.resolve() != log.resolve():
            store.mkdir(0o700, parents=True, exist_ok=True)
            if link.is_symlink():
                link.unlink()
            elif link.exists():
                link.rmdir()
            link.symlink_to(log, target_is_directory=True)
    except OSError as error:
        raise ConfigError(
            f"cannot link {link} to storePathCommitLog={log}: {error.strerror}; create both yourself, the directory and the symbolic link "
            "to it"
        ) from None
    return attrs.evolve(config, store_path_root_dir=str(store), store_path_commit_log=str(link))
