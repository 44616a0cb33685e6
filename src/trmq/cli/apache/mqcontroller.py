"""mqcontroller. Source: `ControllerStartup`, `JraftConfig`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from trmq.cli.servers.controller import controller
from trmq.cli.servers.server_options import parse_options
from trmq.config.load import file_settings
from trmq.config.properties import read_properties
from trmq.errors import ConfigError

from .environment import user_home
from .logs import apache_logs
from .options import parse


def mqcontroller(words: Sequence[str]) -> int:
    file = parse("mqcontroller", "c:configFile=", words).get("configFile", "")
    keys = {setting.key: setting.value.strip() for setting in file_settings(read_properties(Path(file)), file)} if file else {}
    is_jraft = keys.pop("controllerType", "").lower() == "jraft"
    options = parse_options("controller", [f"--config={file}"] if file and not is_jraft else [])
    options.no_users = True
    if is_jraft:
        keys |= _group(keys, file)
        options.flags = keys
    for key, variable, default in (
        ("controllerBindAddress", "TRMQ_NAMESRV_CONTROLLER_BIND_ADDRESS", "0.0.0.0"),
        ("controllerStorePath", "TRMQ_NAMESRV_CONTROLLER_STORE_PATH", str(user_home() / "controller")),
    ):
        if key not in keys and variable not in os.environ:
            options.flags[key] = default
    with apache_logs("controller"):
        return controller(options)


def _group(keys: dict[str, str], file: str) -> dict[str, str]:
    """Remove jRaft's keys from `keys`, and return trmq's keys for the same controllers. Raises `ConfigError`.

    A node of jRaft has one address for Raft and one for brokers. trmq serves both at the second.
    """
    nodes, served = ([one.strip() for one in keys.pop(key, "").split(",")] for key in ("jRaftInitConf", "jRaftControllerRPCAddr"))
    own = keys.pop("jRaftServerId", "")
    if own not in nodes or len(nodes) != len(served) or not all(nodes + served):
        raise ConfigError(
            f"{file}: jRaftInitConf must list jRaftServerId, and jRaftControllerRPCAddr must list the same nodes in the same order"
        )
    return {
        "controllerDLegerGroup": keys.pop("jRaftGroupId", "jRaft-Controller"),
        "controllerDLegerPeers": ";".join(f"n{number}-{address}" for number, address in enumerate(served)),
        "controllerDLegerSelfId": f"n{nodes.index(own)}",
    }
