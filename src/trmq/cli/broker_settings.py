"""A broker's configuration as `trmq serve` uses it: the loaded keys, fitted to the stores on this machine."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import attrs

from trmq.config import BrokerConfig, Loaded, load_broker
from trmq.config.load import ALIASES, attributes, read_value
from trmq.errors import ConfigError
from trmq.real_host import claim_folder

from .common import folder_of, text_of
from .group_stores import LINK, log_inside, log_of, store_of
from .store_folder import log_files

APACHE_STORE = "~/store"


def broker_settings(file: Path | None, flags: Mapping[str, object]) -> Loaded[BrokerConfig]:
    """This changes no file. Raises `ConfigError`."""
    loaded = _with_old_sizes(load_broker(*text_of(file, "broker.conf"), environment=os.environ, flags=flags))
    if not loaded.config.store_path_root_dir and log_files(folder_of(Path(APACHE_STORE)) / LINK):
        warning = (
            f"{APACHE_STORE} has the store of an Apache broker, but this broker uses {store_of(loaded.config)}: "
            f"to serve its messages, stop that broker and give --store {APACHE_STORE}"
        )
        loaded = attrs.evolve(loaded, warnings=(*loaded.warnings, warning))
    return loaded


def _with_old_sizes(loaded: Loaded[BrokerConfig]) -> Loaded[BrokerConfig]:
    """Earlier releases of trmq obeyed the old spellings, which Apache ignores. The stores of both must open with the same file."""
    store, stored = store_of(loaded.config), dict[str, set[str]]()
    if loaded.old_sizes:
        log, queues = Path(loaded.config.store_path_commit_log or store / LINK), store.glob("consumequeue/*/*")
        first_queue = next(filter(None, map(log_files, queues)), [])
        for key, files in ("mappedFileSizeCommitLog", log_files(folder_of(log))), ("mappedFileSizeConsumeQueue", first_queue):
            stored[key] = {str(file.stat().st_size) for file in files[-2:]}
    for setting in loaded.old_sizes:
        key = ALIASES[setting.key]
        attribute = attributes(BrokerConfig)[key]
        if setting.value.strip() in stored[key] - {str(getattr(loaded.config, attribute.name))}:
            loaded = attrs.evolve(
                loaded,
                config=attrs.evolve(loaded.config, **{attribute.name: read_value(attribute, setting)}),
                origins={**loaded.origins, key: setting.origin},
                unneeded=tuple(name for name in loaded.unneeded if name != setting.key),
                warnings=(*loaded.warnings, f"{setting.origin}: this store needs {setting.key}, which a new store ignores: write {key}"),
            )
    return loaded


def log_elsewhere(config: BrokerConfig) -> Path | None:
    """The folder of a commit log outside the store. Raises `ConfigError` if the store has another log."""
    store, log = store_of(config), folder_of(Path(config.store_path_commit_log))
    if log_inside(config) is not None:
        return None
    if store.resolve().is_relative_to(log.resolve()):
        raise ConfigError(f"storePathCommitLog={log} contains the store {store}: give the commit log a folder of its own")
    if (link := store / LINK).resolve() != log.resolve() and log_files(link):
        raise ConfigError(f"storePathCommitLog is {log}, but {link.resolve()} has this store's log: move its files, or remove the key")
    return log


def with_linked_log(config: BrokerConfig) -> BrokerConfig:
    """Link a commit log outside the store into it, so that the broker and the tools find it there. Raises `ConfigError`."""
    store = store_of(config)
    if (log := log_elsewhere(config)) is None:
        inside = config.store_path_commit_log and str(log_of(config))
        return attrs.evolve(config, store_path_root_dir=str(store), store_path_commit_log=inside)
    link = store / LINK
    try:
        log.mkdir(parents=True, exist_ok=True)
        if not claim_folder(log):
            raise ConfigError(f"another broker writes its commit log in {log}: give each broker its own storePathCommitLog")
        if link.resolve() != log.resolve():
            store.mkdir(parents=True, exist_ok=True)
            if link.is_symlink():
                link.unlink()
            elif link.exists():
                link.rmdir()
            link.symlink_to(log, target_is_directory=True)
    except OSError as error:
        raise ConfigError(f"cannot link {link} to storePathCommitLog={log}: {error.strerror}; create both yourself") from None
    return attrs.evolve(config, store_path_root_dir=str(store), store_path_commit_log=str(link))
