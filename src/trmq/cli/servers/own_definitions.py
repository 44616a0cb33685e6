"""The option `--definitions` of `trmq serve`. Without it, no code for that file is imported."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trmq.config import BrokerConfig
from trmq.errors import ConfigError

if TYPE_CHECKING:
    from trmq.cluster_ops.definitions.at_start import StartFile


def own_definitions(config: BrokerConfig) -> StartFile | None:
    """Read the file of definitions, or return None if there is none. Call it before anything is opened. Raises `ConfigError`."""
    if not config.definitions_file:
        return None
    if "-" in (config.definitions_file, config.definitions_passwords_file):
        raise ConfigError("a server does not read definitions or passwords from standard input: save them as a file")
    from trmq.cluster_ops.definitions.at_start import StartFile

    return StartFile(config)
