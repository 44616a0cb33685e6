"""Reads a client's configuration file. It tells commands and Python clients the cluster's address, the certificates to trust, and their
user."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

from trmq.errors import ConfigError

from .broker import BrokerConfig
from .load import Loaded, load_broker, tls_variables
from .properties import parse_properties, read_properties, with_home

logger = logging.getLogger("trmq.client")

VARIABLE = "TRMQ_CONFIG"
USUAL_NAME = "trmq.conf"


def file_in_variable(environment: Mapping[str, str]) -> Path | None:
    """Return the file that TRMQ_CONFIG names, or None. It is for a caller that has named no cluster.

    A file without the key `machines` is ignored with a warning, because a script may use the variable for a broker.conf. So is a file that
    cannot be read.

    Raises `ConfigError` where a guess could lead the caller to the wrong cluster:

    * The file is called trmq.conf and cannot be read, as after a change of the working folder.
    * NAMESRV_ADDR is set too. One of the two may name a test's server, and the other a real cluster.
    """
    if not (text := environment.get(VARIABLE)):
        return None
    try:
        entries = parse_properties(read_properties(path := with_home(text)))
    except ConfigError as error:
        if Path(text).name == USUAL_NAME:
            raise ConfigError(f"{VARIABLE}: {error}") from None
        logger.warning("%s is ignored: %s", VARIABLE, error)
        return None
    if not any(entry.key == "machines" for entry in entries):
        logger.warning(
            "%s is ignored, because the file %s has no `machines` setting: to use that file anyway, pass it with -c or config=",
            VARIABLE,
            path,
        )
        return None
    if environment.get("NAMESRV_ADDR"):
        raise ConfigError(f"both {VARIABLE} and NAMESRV_ADDR specify a cluster: unset one of them")
    return path


def load_client(file: str | Path, environment: Mapping[str, str]) -> Loaded[BrokerConfig]:
    """Load a client's file, which may be any broker's file that names the cluster. Raises `ConfigError`.

    Of the environment, only the keys of TLS count.
    """
    path = with_home(file)
    loaded = load_broker(read_properties(path), str(path), environment=tls_variables(environment))
    if not loaded.config.namesrv_addr:
        raise ConfigError(f"{path} specifies no cluster: add a line such as machines=mq1;mq2;mq3, or namesrvAddr")
    return loaded
