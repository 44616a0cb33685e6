"""The event for the config file that a start finds."""

from __future__ import annotations

from trmq.errors import StoreMismatch
from trmq.host import Disk
from trmq.log.base import config_file
from trmq_specs.history import ConfigLoaded


def loaded_config(disk: Disk, path: str) -> ConfigLoaded:
    """A refusal counts as a content that nobody saved."""
    try:
        found = config_file.load_json_text(disk, path)
    except StoreMismatch as error:
        return ConfigLoaded(str(error))
    return ConfigLoaded(None if found is None else found.decode())
