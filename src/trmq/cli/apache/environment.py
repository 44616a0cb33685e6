"""What Apache's scripts take from their environment: two folders, the name servers, and the JVM's properties."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from trmq.config.load import APACHE_VARIABLE, Setting

JAVA_VARIABLES = ("JAVA_TOOL_OPTIONS", "JAVA_OPT", "JAVA_OPT_EXT")
KEYS = {
    "rocketmq.namesrv.addr": "namesrvAddr",
    "rocketmq.broker.diskSpaceWarningLevelRatio": "diskSpaceWarningLevelRatio",
    "rocketmq.broker.diskSpaceCleanForciblyRatio": "diskSpaceCleanForciblyRatio",
}
"""The key for each property. Those of TLS are keys themselves."""
HOME = "user.home"
PROXY_FILE = "com.rocketmq.proxy.configPath"


def _java_options() -> list[tuple[str, str]]:
    """Each name with its value. A property is without its -D."""
    words = [word.strip("\"'") for name in JAVA_VARIABLES for word in os.environ.get(name, "").split()]
    return [word.removeprefix("-D").partition("=")[::2] for word in words if word]


def java_property(name: str) -> str:
    return dict(_java_options()).get(name, "")


def ignored_java_options() -> list[str]:
    return [name for name, _ in _java_options() if name not in (*KEYS, HOME, PROXY_FILE) and not name.startswith("tls.")]


def user_home() -> Path:
    """The folder of the JVM's user.home, or else the user's own. It has the store and the logs."""
    return Path(java_property(HOME) or Path.home())


def conf_folder(*, of_proxy: bool = False) -> Path:
    return Path((of_proxy and os.environ.get("RMQ_PROXY_HOME")) or os.environ.get("ROCKETMQ_HOME", ""), "conf")


def environment_settings() -> list[Setting]:
    """The settings from NAMESRV_ADDR and from the JVM's -D options.

    A file overrides these, as in Apache. They count as a file's, because one environment serves all servers.
    """
    found = [Setting("namesrvAddr", value, APACHE_VARIABLE, True)] if (value := os.environ.get("NAMESRV_ADDR")) else []
    for name, value in _java_options():
        if name in KEYS or name.startswith("tls."):
            found.append(Setting(KEYS.get(name, name), _percent(value) if name.endswith("Ratio") else value, f"environment -D{name}", True))
    return found


def _percent(ratio: str) -> str:
    with suppress(ValueError, OverflowError):
        return str(min(100, round(100 * float(ratio))))
    return ratio
