"""The stores of `trmq serve --groups`. Group 1 has the store of a plain `trmq serve`, and group N has `groups/N` inside it."""

from __future__ import annotations

import os
from pathlib import Path

from trmq.common.store_layout import COMMIT_LOG, GROUPS
from trmq.config import BrokerConfig
from trmq.errors import ConfigError

from .common import DEFAULT_STORE, folder_of


def store_of(config: BrokerConfig, number: int = 1) -> Path:
    folder = folder_of(Path(config.store_path_root_dir or DEFAULT_STORE))
    return folder if number == 1 else folder / GROUPS / str(number)


def log_inside(config: BrokerConfig) -> Path | None:
    """The commit log's folder relative to the store. None if it lies outside, and `COMMIT_LOG` leads to it."""
    if not config.store_path_commit_log:
        return Path(COMMIT_LOG)
    store, log = (Path(os.path.normpath(folder)) for folder in (store_of(config), folder_of(Path(config.store_path_commit_log))))
    return log.relative_to(store) if store in log.parents else None


def log_of(config: BrokerConfig, number: int = 1) -> Path:
    return store_of(config, number) / (log_inside(config) or COMMIT_LOG)


def stored_groups(config: BrokerConfig) -> list[int]:
    """The numbers of the further groups that have a store."""
    return [int(name) for name in _names(store_of(config) / GROUPS) if name.isdecimal()]


def refuse_to_hide_groups(config: BrokerConfig, count: int) -> None:
    """Check that no broker group beyond the first `count` has messages, which consumers would miss. Raises `ConfigError`."""
    beyond = [number for number in stored_groups(config) if number > count]
    if last := max((number for number in beyond if _names(log_of(config, number))), default=0):
        remedy = f"set brokerGroups={last}" if config.broker_groups else f"give --groups {last}"
        raise ConfigError(
            f"{store_of(config)} has messages of {last} broker groups, but only {count} would run, and consumers would miss the messages "
            f"of the broker groups that do not run: {remedy}, or move {store_of(config, last)} away if its messages are no longer needed"
        )


def _names(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        if os.path.lexists(folder):
            raise ConfigError(f"{folder} cannot be read ({error.strerror}): run this command as the broker's system user") from None
        return []  # the store itself cannot be entered, which the broker reports
