"""The options of `trmq serve` and the other servers. They use argparse: it needs no extra, and starts fast.

An option that sets a configuration key names the key here. Nothing else has to know the option.
"""

from __future__ import annotations

import os
from argparse import SUPPRESS, Action, ArgumentParser, Namespace, RawDescriptionHelpFormatter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, get_args

from trmq.cli.base.commands import VERBS
from trmq.cli.base.common import DEFAULT_STORE, pairs_of
from trmq.common.broker_roles import ROLES
from trmq.errors import ConfigError
from trmq.runtime.log_output import Format, Level


class Option(NamedTuple):
    """One command line option of a server.

    `usage` holds the names and a word for the value. `key` is the configuration key that the option sets, or "". `choices` maps each
    allowed word to the value for that key. An option of the `type` bool takes no value.
    """

    usage: str
    help: str
    key: str = ""
    type: Callable[[str], object] = str
    choices: Mapping[str, str] | None = None
    enables: str = ""
    """A second key, which the option sets to true."""

    @property
    def names(self) -> list[str]:
        return [word for word in self.usage.split() if word.startswith("-")]


def _words(*words: str) -> dict[str, str]:
    """The `choices` of an option whose words are also its values."""
    return {word: word for word in words}


ROLE_WORDS = {role.lower(): role for role in ROLES}
FLUSHES = {"async": "ASYNC_FLUSH", "sync": "SYNC_FLUSH"}

# The values of the hidden option `--supervised`, which `trmq serve --groups` gives to its brokers: whether it runs their name server.
WITH_NAMESRV = "with-namesrv"
WITHOUT_NAMESRV = "without-namesrv"

BIND = Option("--bind ADDRESS", "Address to listen on. Default: loopback only.", "bindAddress")
NO_USERS = Option("--no-users", "Start beyond loopback although no users are configured. Anybody who can connect may use it.", type=bool)
METRICS = Option(
    "--metrics-port PORT", "Serve /metrics and the probes /healthz, /readyz and /master on this port, usually 5557.", "metricsPort", int
)
RELAY = (
    Option(
        "--remoting-port PORT",
        "Port that remoting clients use as their name server, for transparent failover; usually 9900.",
        "remotingListenPort",
        int,
    ),
    Option(
        "--advertise HOST[:PORT]",
        "The address at which clients reach --remoting-port, behind NAT or a load balancer. Default: the port's own address.",
        "remotingAccessAddr",
    ),
    Option(
        "--send-timeout-ms MS",
        "The producers' shortest send timeout. The proxy holds a send for almost this long while it waits for a new master. Default: 3000.",
        "clientSendTimeoutMs",
    ),
)
COMMON = (
    Option("--end-with", "Stop when standard input closes, so that the server ends with its parent process.", choices=_words("stdin")),
    Option("--log-level", "The lowest level that is logged. Default: info.", choices=_words(*get_args(Level))),
    Option("--log-format", "text (default), or json with one object per line.", choices=_words(*get_args(Format))),
    Option("--log-file FILE", "Log to this file instead of standard error. It rotates at 100 MiB; nine old files are kept.", type=Path),
)
SERVERS = {
    "serve": (
        Option("--config -c FILE", "A machine's trmq.conf from `trmq cluster init`, or an Apache broker.conf, unchanged.", type=Path),
        Option("--namesrv -n ADDRESSES", "Name servers as host:port;host:port. Default: start one in this process.", "namesrvAddr"),
        Option("--store FOLDER", f"The data directory. Default: {DEFAULT_STORE}.", "storePathRootDir", Path),
        Option(
            "--definitions FILE",
            "A file with the topics, consumer groups and users that a master creates or changes at its start.",
            "definitionsFile",
            Path,
        ),
        Option("--groups N", "Run N broker groups, each in a process of its own, to use N cores. auto: one for each core."),
        Option("--role", "A slave finds its master through the name servers, or by haMasterAddress.", "brokerRole", choices=ROLE_WORDS),
        Option("--flush", "Answer a send after (sync, the default) or before (async) it is on disk.", "flushDiskType", choices=FLUSHES),
        Option("--listen-port PORT", "Port for clients. Default: 10911; 0 picks a free port.", "listenPort", int),
        Option("--namesrv-port PORT", "Port of the name server in this process. Default: 9876; 0 picks a free port.", type=int),
        Option("--grpc-port PORT", "Port for the gRPC clients of RocketMQ 5, usually 8081; 0 picks a free port.", "grpcServerPort", int),
        *RELAY,
        Option("--broker-name NAME", "Name of the broker group: the same for a master and its slaves.", "brokerName"),
        Option("--broker-id ID", "0 for the master, 1 or more for a slave.", "brokerId", int),
        Option(
            "--controller ADDRESSES",
            "The controller nodes that elect the master: host:port;host:port.",
            "controllerAddr",
            enables="enableControllerMode",
        ),
        Option(
            "--voters LIST",
            "The brokers that elect their master among themselves (Raft mode): n0-host:port;n1-host:port;n2-host:port.",
            "dLegerPeers",
            enables="enableDLegerCommitLog",
        ),
        Option("--standbys LIST", "The brokers of a standby site, in the form of --voters. Give each broker both lists.", "standbyPeers"),
        Option("--voter ID", "This broker's id in --voters or --standbys, such as n0.", "dLegerSelfId", enables="enableDLegerCommitLog"),
        Option("--console", "Also serve the web console, on loopback, in a process of its own.", type=bool),
        Option("--console-port PORT", "Like --console, on another port than 8080; 0 picks a free port.", type=int),
        Option(
            "--console-allow-changes",
            "Like --console; visitors may change topics, consumer groups, offsets and masters, even if the brokers have no users.",
            type=bool,
        ),
        Option(
            "--console-allow-deletions",
            "Like --console-allow-changes; visitors may also purge and delete topics, and change their retention.",
            type=bool,
        ),
        Option("--console-read-only", "Like --console; the console refuses every change, also sending.", type=bool),
        Option("--cluster NAME", "Name of the cluster.", "brokerClusterName"),
        BIND,
        NO_USERS,
        METRICS,
        *COMMON,
    ),
    "namesrv": (
        Option("--config -c FILE", "An Apache namesrv.conf, unchanged.", type=Path),
        Option("--listen-port -p PORT", "Port for clients and brokers. Default: 9876; 0 picks a free port.", "listenPort", int),
        Option("--store FOLDER", "Directory for the KV configuration. Default: ~/.trmq/namesrv.", type=Path),
        BIND,
        NO_USERS,
        METRICS,
        *COMMON,
    ),
    "controller": (
        Option("--config -c FILE", "An Apache controller.conf, unchanged.", type=Path),
        Option("--peers LIST", "All controllers as id-host:port;id-host:port. Default: n0-127.0.0.1:9878.", "controllerDLegerPeers"),
        Option("--id ID", "This controller's id in the list of all controllers. Default: n0.", "controllerDLegerSelfId"),
        Option("--store FOLDER", "Directory of the controller's log. Default: ~/.trmq/controller.", "controllerStorePath", Path),
        Option(
            "--bind ADDRESS",
            "Address to listen on. Default: this controller's address in the list of all controllers.",
            "controllerBindAddress",
        ),
        NO_USERS,
        METRICS,
        *COMMON,
    ),
    "proxy": (
        Option("--config -c FILE", "The applications' trmq.conf, or a broker.conf. Default without --namesrv: TRMQ_CONFIG.", type=Path),
        Option("--namesrv -n ADDRESSES", "Name servers of the cluster as host:port;host:port.", "namesrvAddr"),
        Option(
            "--grpc-port --port -p PORT",
            "Port for gRPC clients; 0 picks a free port. Default: 8081, or none with --remoting-port.",
            "grpcServerPort",
            int,
        ),
        *RELAY,
        Option("--workers N", "Serve the ports with N processes, to use N cores. auto: one for each core. Default: 1."),
        Option("--cluster NAME", "The cluster whose users and policies apply.", "brokerClusterName"),
        BIND,
        NO_USERS,
        METRICS,
        *COMMON,
    ),
    "console": (
        Option(
            "--config -c FILE",
            "The cluster's trmq.conf, which gives the machines, the user and the TLS settings. Default: TRMQ_CONFIG.",
            type=Path,
        ),
        Option("--namesrv -n ADDRESSES", "Name servers as host:port;host:port. Default: NAMESRV_ADDR, or 127.0.0.1:9876."),
        Option("--console-port --port -p PORT", "Port for browsers. Default: 8080; 0 picks a free port.", type=int),
        Option(
            "--allow-host NAMES",
            "Host names by which browsers reach the console, separated by commas. localhost and IP addresses always work.",
        ),
        Option(
            "--allow-changes",
            "Let visitors change topics, consumer groups, offsets and masters, although the brokers have no users.",
            type=bool,
        ),
        Option(
            "--allow-deletions", "Like --allow-changes; visitors may also purge and delete topics, and change their retention.", type=bool
        ),
        Option("--read-only", "Refuse every change, also sending and resending.", type=bool),
        Option("--require-login", "Show no page without a login. Default: beyond loopback, or if the brokers have users.", type=bool),
        BIND._replace(key=""),
        NO_USERS._replace(help="Serve beyond loopback without a login, unless a broker demands one."),
        *COMMON,
    ),
    "testserver": (
        Option("--grpc-port PORT", "Serve gRPC too, and print that address as a second line; 0 picks a free port.", "grpcServerPort", int),
        Option("--topics LIST", "Topics to create, as NAME or NAME:QUEUES, separated by commas. A first send creates a topic too."),
        Option("--parent PID", "Stop when the process with this id ends. Default: the process that started this command.", type=int),
        *(option._replace(help=option.help.replace("Default: info", "Default: warning")) for option in COMMON),
    ),
}
APACHE_OPTIONS = {
    name: remedy
    for names, remedy in {
        "--enable-proxy": "give `trmq serve` --grpc-port 8081 --remoting-port 8080",
        "--namesrvAddr": "give --namesrv",
        "--configFile -bc --brokerConfigPath": "give --config",
        "-pc --proxyConfigPath": "give --grpc-port and --remoting-port, and the file's other settings with --set",
        "-pm --proxyMode": "run `trmq proxy` for the mode cluster, and `trmq serve --grpc-port 8081` for local",
        "-p --printConfigItem -m --printImportantConfig": "run `trmq config show`",
    }.items()
    for name in names.split()
}
"""What replaces each option of Apache's scripts."""
EXAMPLES = {
    "testserver": """example:
  export NAMESRV_ADDR=$(trmq testserver --parent $$ --topics orders,audit:1 &)
""",
    "serve": """examples:
  trmq serve --store ./data
  trmq serve --store ./data --groups auto
  trmq serve -c mq/trmq.conf
  trmq serve -c broker.conf -n 127.0.0.1:9876

with `trmq namesrv` running, and after `export NAMESRV_ADDR=127.0.0.1:9876`:
  trmq serve --broker-name a --bind 127.0.0.3 --store ./a3 --role sync_master
  trmq serve --broker-name a --bind 127.0.0.4 --store ./a4 --role slave --broker-id 1
  trmq serve --broker-name b --bind 127.0.0.5 --store ./b5 --controller 127.0.0.1:9878
  trmq serve --broker-name c --bind 127.0.0.6 --store ./c6 --voter n0 \\
      --voters "n0-127.0.0.6:40911;n1-127.0.0.7:40911;n2-127.0.0.8:40911"

On real machines, replace each 127.0.0.x with the address of a machine, and configure users or give --no-users.
""",
}


def parse_options(command: str, words: Sequence[str]) -> Namespace:
    """Parse the command line of a server. Returns the options by name, with None where a value is not given.

    `flags` of the result holds the configuration keys that the options set. There, `--set` wins over another option for the same key.
    Raises `ConfigError`; `--help` exits.
    """
    parser = _Parser(command)
    for word in {"-pc", "-pm"}.intersection(words):  # argparse would read them as -p with a value
        parser.refuse(word)
    options, unknown = parser.parse_known_args(words)
    if unknown:
        parser.refuse(unknown[0])
    options.flags = {}
    for option in SERVERS[command]:
        if option.key and (value := getattr(options, option.key)) is not None:
            options.flags[option.key] = option.choices[value] if option.choices else str(value)
            options.flags |= {option.enables: "true"} if option.enables else {}
    options.flags |= pairs_of(options.set)
    if command == "proxy" and options.config is None and "namesrvAddr" not in options.flags and (file := os.environ.get("TRMQ_CONFIG")):
        options.config = Path(file).expanduser()
    return options


class _Once(Action):
    """Stores a value, and refuses a second one."""

    def __call__(self, parser: ArgumentParser, namespace: Namespace, values: Any, option_string: str | None = None) -> None:
        if getattr(namespace, self.dest) is not None:
            parser.error(f"{option_string} is given more than once")
        setattr(namespace, self.dest, values)


class _Parser(ArgumentParser):
    """The parser of one server command, built from `SERVERS`. A mistake raises `ConfigError` instead of ending the process."""

    def __init__(self, command: str) -> None:
        super().__init__(f"trmq {command}", "%(prog)s [OPTIONS]", formatter_class=RawDescriptionHelpFormatter, allow_abbrev=False)
        self.description = VERBS[command][1]
        self.epilog = EXAMPLES.get(command)
        self._options = SERVERS[command]
        for option in self._options:
            if option.type is bool:
                self.add_argument(*option.names, action="store_true", help=option.help)
                continue
            action = self.add_argument(*option.names, action=_Once, dest=option.key or None, type=option.type, choices=option.choices)
            action.help = f"{option.help} ({option.key})" if option.key else option.help
            action.metavar = None if option.choices else option.usage.split()[-1]
        if command == "console":  # it has no configuration keys
            self.set_defaults(set=None)
            self.add_argument("--namesrv-certificate-name", help=SUPPRESS)
        else:
            self.add_argument("--set", action="append", metavar="KEY=VALUE", help="Any other setting; may be repeated.")
        if command == "serve":
            self.add_argument("--supervised", choices=(WITH_NAMESRV, WITHOUT_NAMESRV), help=SUPPRESS)
        if command == "proxy":  # `--workers` gives each worker the descriptor of its `SharedPorts`
            self.add_argument("--shared-ports", type=int, help=SUPPRESS)

    def format_help(self) -> str:
        return super().format_help().replace("usage:", "Usage:", 1)  # as in the help of the other commands

    def error(self, message: str) -> NoReturn:
        raise ConfigError(f"{message}. Try `{self.prog} --help`.")

    def refuse(self, word: str) -> NoReturn:
        """Raise `ConfigError` for an unknown word, with a hint: what replaces Apache's option, a missing `--set`, or a similar option."""
        from difflib import get_close_matches

        if remedy := APACHE_OPTIONS.get(name := word.partition("=")[0]):
            self.error(f"{self.prog} does not accept Apache's option {name!r}: {remedy}")
        if name != word and not word.startswith("-") and self.prog != "trmq console":
            self.error(f"{self.prog} does not accept {word!r}: write --set before it")
        near = get_close_matches(word, [option.names[0] for option in self._options], 1)
        self.error(f"{self.prog} does not accept {word!r}" + (f" (did you mean {near[0]}?)" if near else ""))
