"""Stands in for Apache's `mqadmin`, with the commands that set-up scripts use. Source: `MQAdminStartup`.

As in Apache's tool, a wrong command line ends with 1, and a failed request with 0: scripts under `set -e` rely on that.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import trio

from trmq.cli.base.session import DEFAULT_NAMESRV, with_client
from trmq.client import Client
from trmq.client.internals import Internals
from trmq.common.plain_text import escape_controls
from trmq.config.properties import read_properties
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused, RouteNotFound, TrmqError
from trmq.wire.codes import ResponseCode

from . import admin_brokers as brokers
from . import admin_groups as groups
from . import admin_topics as topics
from .environment import conf_folder, environment_settings
from .options import Options, parse

Command = Callable[[Client, Options], Awaitable[None]]
WHERE = "b:brokerAddr= c:clusterName="
"""The options that choose the brokers. A command that has both needs one of them."""
COMMANDS: dict[str, tuple[Command, str]] = {
    "updateTopic": (
        topics.update,
        f"{WHERE} t:topic=! r:readQueueNums= w:writeQueueNums= p:perm= o:order= u:unit= s:hasUnitSub= a:attributes=",
    ),
    "deleteTopic": (topics.delete, "c:clusterName=! t:topic=!"),
    "topicList": (topics.names, "c:clusterModel"),
    "topicRoute": (topics.route, "t:topic=!"),
    "topicStatus": (topics.status, "t:topic=!"),
    "sendMessage": (topics.send, "t:topic=! p:body=! k:key= c:tags= b:broker= i:qid="),
    "updateSubGroup": (groups.update, f"{WHERE} g:groupName=! {groups.SETTINGS}"),
    "deleteSubGroup": (groups.delete, f"{WHERE} g:groupName=! r:removeOffset="),
    "consumerProgress": (groups.progress, "g:groupName= t:topicName="),
    "clusterList": (brokers.cluster_list, "c:clusterName="),
    "brokerStatus": (brokers.status, WHERE),
    "getBrokerConfig": (brokers.get_config, WHERE),
    "updateBrokerConfig": (brokers.update_config, f"{WHERE} k:key=! v:value=!"),
}
"""For each command, its function and its options, in the form that `options.parse` reads."""
OWN_COMMANDS = {
    "user|acl": "user",
    "^querymsg": "message",
    "^printmsg|^consumemessage": "consume",
    "^resetoffset|^skipacc": "group reset",
    "^clonegroup": "group clone",
    "^consumer|^getconsumer": "group show",
    "^updatetopicperm": "topic create",
    "^update.*list": "cluster apply",
    "^exportmetadata$": "cluster export",
    "^hastatus|syncstate|epoch|^elect": "ha",
}
"""For a pattern of Apache's other commands, the one of trmq that does their job."""

START_S = 3.0
"""How long a command waits for its servers. Scripts call mqadmin while those start, and rely on the seconds that its JVM needs."""
AGAIN_S = 0.1
"""The pause between two tries to reach the servers."""


def mqadmin(words: Sequence[str]) -> int:
    """Run one mqadmin command line and return its exit code. Raises `ConfigError` for a wrong command line."""
    if len(words) == 2 and words[0] == "help":
        words = [words[1], "-h"]
    if not words or words[0] in ("help", "-h", "--help"):
        print("trmq's mqadmin has these commands; `mqadmin help COMMAND` shows the options:", *COMMANDS, sep="\n   ")
        return 0
    name = _command_name(words[0])
    command, usage = COMMANDS[name]
    options = parse(f"mqadmin {name}", usage, words[1:])
    if WHERE in usage and not {"brokerAddr", "clusterName"} & options.keys():
        problem = ConfigError(f"mqadmin {name} needs -b <brokerAddr> or -c <clusterName>")
        if name in ("updateTopic", "brokerStatus"):  # Apache's parser demands it only of these
            raise problem
        return _failed(name, problem)

    async def work(mq: Client) -> int:
        try:
            await _await_servers(mq, options)
            await command(mq, options)
        except TrmqError as error:
            return _failed(name, error)
        return 0

    # `with_client` reads TLS and the user from trmq's variables. So Apache's settings are copied into those that are not set.
    settings = {setting.key: setting.value for setting in environment_settings()}
    tls = {"TRMQ_" + key.replace(".", "_"): value for key, value in settings.items() if key.startswith(("tls.enable", "tls.client."))}
    for variable, value in (tls | _tools_user()).items():
        os.environ.setdefault(variable, value)
    return with_client(work, options.get("namesrvAddr") or settings.get("namesrvAddr") or DEFAULT_NAMESRV)


def _command_name(word: str) -> str:
    """Return the key of `COMMANDS` that `word` spells, in any case.

    Raises `ConfigError`, which names trmq's own command if there is one.
    """
    if name := next((name for name in COMMANDS if name.lower() == word.lower()), None):
        return name
    own = next((f"`trmq {own}`, or " for pattern, own in OWN_COMMANDS.items() if re.search(pattern, word.lower())), "")
    raise ConfigError(f"trmq's mqadmin has no command {word}: use {own}the mqadmin of Apache's distribution, which works with trmq")


def _tools_user() -> dict[str, str]:
    """Return the user of Apache's `tools.yml` as trmq's environment variables. Empty without that file, or if TRMQ_ACCESS_KEY is set."""
    path = conf_folder() / "tools.yml"
    if not path.is_file() or "TRMQ_ACCESS_KEY" in os.environ:
        return {}
    lines = (
        re.fullmatch(r"""\s*(access|secret)Key\s*:\s+(["']?)(.+?)\2(\s+#.*)?\s*""", line) for line in read_properties(path).splitlines()
    )
    return {f"TRMQ_{found[1].upper()}_KEY": found[3] for found in lines if found}


async def _await_servers(mq: Client, options: Options) -> None:
    """Wait up to `START_S` until the broker of -b accepts a connection, or else until a name server answers and lists the cluster of -c.

    A timeout or a refusal only ends the wait. The command then runs, and reports its own error.
    """
    with trio.move_on_after(START_S), suppress(RemoteRefused):
        while True:
            with suppress(ConnectionLost):
                if "brokerAddr" in options:
                    await Internals(mq.admin).remoting.connection(options["brokerAddr"])
                    return
                clusters = {broker.cluster for broker in await mq.admin.cluster()}
                if "clusterName" not in options or options["clusterName"] in clusters:
                    return
            await trio.sleep(AGAIN_S)


def _failed(name: str, error: TrmqError) -> int:
    """Print a failure as Apache's tool does, and return its exit code, which is 0.

    Scripts search these two lines for "Exception", "command failed" and the code.
    """
    cause = str(error)
    if isinstance(error, RemoteRefused):
        cause = f"CODE: {error.code}  DESC: {error.remark}"
    elif isinstance(error, RouteNotFound):
        cause = f"CODE: {ResponseCode.TOPIC_NOT_EXIST}  DESC: No topic route info in name server: {error}"
    print(f"SubCommandException: {name[0].upper()}{name[1:]}SubCommand command failed", file=sys.stderr)
    print(f"Caused by: {escape_controls(cause)}", file=sys.stderr)
    return 0
