"""The table of commands. It names their modules as strings, so that `--help` imports none of them."""

from __future__ import annotations

from trmq.common.installation import VERSION, needs_extra

SUMMARY = "Apache RocketMQ's broker, name server and tools in Python. `trmq serve` starts a broker and a name server on loopback."
EPILOGUE = """\
Exit codes: 0 done, 1 failed, 2 wrong usage or configuration, 3 cannot connect,
4 differences found, 5 timeout (outcome unknown), 6 specification violated,
7 data damaged, 130 interrupted.
-c FILE reads the cluster's machines, a user and the TLS settings from FILE.
Environment: TRMQ_CONFIG (the default for -c),
NAMESRV_ADDR (as Apache's tools read it), NO_COLOR,
TRMQ_ACCESS_KEY and TRMQ_SECRET_KEY (the user that signs requests),
TRMQ_PURE_PYTHON=1 (a broker does not use the Rust extension), and
TRMQ_<KEY> for any setting, where KEY is its name.
"""


VERBS = {
    "serve": ("trmq.cli.servers.serve", "Run a broker until Ctrl-C, and a name server too unless you give --namesrv."),
    "namesrv": ("trmq.cli.servers.namesrv", "Run a name server until Ctrl-C."),
    "controller": ("trmq.cli.servers.controller", "Run a controller until Ctrl-C. It elects the masters of broker groups."),
    "proxy": ("trmq.cli.servers.proxy", "Run a proxy for gRPC clients and remoting clients in front of any cluster, until Ctrl-C."),
    "console": ("trmq.cli.servers.console", "Serve a web console for any cluster, until Ctrl-C."),
    "testserver": (
        "trmq.cli.servers.testserver",
        "Run a broker in memory for a test suite. It prints its address and stops when its parent process ends.",
    ),
    "dev": ("trmq.cli.local.dev", "Run a whole cluster on this machine, a process per node, with a live table."),
    "produce": ("trmq.cli.tools.produce", "Send messages, one per line of standard input (text or jsonl)."),
    "consume": ("trmq.cli.tools.consume", "Print messages as they arrive (text or jsonl)."),
    "bench": ("trmq.cli.tools.bench", "Measure throughput and latency of any cluster."),
    "sim": ("trmq_lab.cli", "Simulate a cluster with faults and check the run (needs trmq-lab)."),
    "verify": ("trmq.cli.tools.verify", "Test any cluster, trmq's or Apache's, under load and faults."),
    "scripts": ("trmq.cli.apache.folder", "Write Apache's scripts, such as mqbroker, into a directory. These scripts run trmq."),
    "completion": ("trmq.cli.tools.completion", "Print the script that completes commands in bash, zsh or fish."),
}
"""Commands of one word: the module with the function of that name, and the help line. `sim` is a plug-in from the package trmq-lab."""
NOUN_HELP = {
    "topic": "Create, list, describe, purge and delete topics.",
    "group": "Consumer groups: subscriptions, lag, offsets.",
    "dlq": "Dead letters of a consumer group: list, show, resend, export.",
    "message": "Look messages up by message id or message key.",
    "user": "Users and their policies (access control).",
    "cluster": "Set up a cluster, change it, back it up, and list its brokers.",
    "ha": "Replication and failover: roles, offsets, lag, elections.",
    "store": "Tools for a broker's data directory: check, backup, restore, resync, forget, tail.",
    "spec": "Show trmq's specification: its tested guarantees (clauses).",
    "demo": "Demonstrations with real processes.",
    "config": "Show and check configuration files, and change running brokers.",
}
NOUNS: dict[str, dict[str, str]] = {
    "topic": {
        "list": "List all topics of the cluster.",
        "create": "Create a topic or change its queues, permission and retention.",
        "show": "Show the route, queues and offsets of a topic.",
        "purge": "Hide all messages that are now in a topic from its consumers.",
        "limit": "Limit the messages per second that producers send to a topic.",
        "delete": "Delete a topic from brokers and name servers.",
    },
    "group": {
        "list": "List all consumer groups.",
        "create": "Create a consumer group or change its settings.",
        "show": "Show the consumers, offsets and lag of a consumer group.",
        "reset": "Reset a consumer group's offsets in a topic: to earliest, latest or a time.",
        "clone": "Copy the offsets of one consumer group to another.",
        "limit": "Limit the messages per second that a consumer group receives.",
        "pause": "Pause the delivery to a consumer group, for a time or until you resume it.",
        "resume": "Resume the delivery to a paused consumer group.",
        "delete": "Delete a consumer group.",
    },
    "message": {
        "get": "Show one message, and its state in each consumer group: by id, or by queue and offset.",
        "query": "Find the messages of a topic by message key.",
        "timers": "List the scheduled messages of a topic that are not delivered yet.",
        "transactions": "List the open transactions of a topic.",
        "resume": "Ask the producers again about a transaction that has exceeded the maximum number of checks.",
        "trace": "Show who sent and who consumed a message.",
    },
    "user": {
        "list": "List all users.",
        "create": "Create a user; the password is read from standard input.",
        "update": "Change a user's password, type or status.",
        "delete": "Delete a user and its policies.",
        "allow": "Allow a user to perform actions on a resource.",
        "deny": "Forbid a user to perform actions on a resource.",
        "revoke": "Remove a user's policy entry for a resource.",
        "limit": "Limit the messages per second that a user sends.",
        "show": "List the policy entries of one user, or of all users.",
        "export": "Print all users and their policies as a file.",
        "convert": "Convert Apache's plain_acl.yml into a file for `trmq user apply`.",
        "apply": "Create and change users and policies to match a file.",
    },
    "dlq": {
        "list": "List the dead letters of a consumer group.",
        "show": "Show one dead letter with its body and properties.",
        "resend": "Deliver the dead letters to their consumer group again.",
        "export": "Print dead letters as JSON lines.",
    },
    "cluster": {
        "init": "Write the files, certificates and secrets of a new cluster of machines.",
        "roll": "Copy the cluster's files to the machines, and start or restart one machine at a time.",
        "configure": "Change settings in the configuration files of all machines.",
        "add-machine": "Write the files of additional machines, or of a standby site.",
        "remove-machine": "Remove machines from the cluster's files.",
        "add-application": "Create a user and its topics, and write a directory with the application's configuration.",
        "change-password": "Give an application or the operator a new password.",
        "change-secret": "Change the secret with which the brokers authenticate to each other.",
        "renew": "Renew the machines' certificates.",
        "backup": "Back up all broker groups. Run this on one of the machines.",
        "restore": "Start empty machines from a backup of `trmq cluster backup`.",
        "list": "List the brokers with their addresses, versions and rates.",
        "export": "Print the topics, consumer groups and users as a file.",
        "diff": "Show how the cluster differs from a file of `trmq cluster export`.",
        "apply": "Create and change topics, consumer groups and users to match a file of `trmq cluster export`.",
        "add": "Copy topics, consumer groups, users and offsets to a new broker group, and then route sends to it.",
        "drain": "Stop the sends to broker groups, and wait until their messages are consumed, so that you can stop them.",
    },
    "ha": {
        "status": "Show the health, brokers, offsets and replication lag of every broker group.",
        "promote": "Make a running slave the master of its broker group.",
        "demote": "Make a running master a slave.",
        "transfer": "Transfer leadership from an elected master to one of its slaves.",
        "elect": "Ask the controller to elect a slave.",
        "forget": "Remove the id of a lost broker from the controller.",
        "retire": "Remove a broker group that no longer exists from the name servers.",
        "voters": "Add a voter to a running broker group, or remove one.",
        "switch": "Make the brokers of the standby site the voters, also after the loss of a site.",
        "resend": "Resend the messages that were lost in a forced switch (`trmq ha switch --force`).",
        "give-up": "Discard damaged records of which no broker of the group has an intact copy.",
        "controllers": "Add a node to the running controller, or remove one.",
        "epochs": "Show the epochs in a broker group's logs: which master wrote from which offset.",
    },
    "store": {
        "check": "Verify log, queues, index and checkpoints of a data directory, trmq's or Apache's. Read-only.",
        "backup": "Copy a data directory to a new directory, also while its broker runs.",
        "restore": "Verify a backup, and create a new data directory from it.",
        "resync": "Move a slave's log aside, so that the slave copies everything from its master again.",
        "forget": "Move a part of a data directory aside, such as a damaged index.",
        "give-up": "Discard the damaged records that keep a broker from starting.",
        "tail": "Print the messages that were truncated from a former master's log.",
    },
    "spec": {"list": "List all clauses.", "show": "Show a clause with its source, seeded bugs and tests; or a whole page."},
    "demo": {
        "failover": "Kill a master under load and count the lost messages.",
        "sites": "Switch to a standby site, lose a site, and recover the lost site's messages.",
    },
    "config": {
        "check": "Validate a configuration file as the server does at its start.",
        "show": "Show the effective configuration, with the origin of each value.",
        "keys": "List all supported settings with their defaults.",
        "set": "Change settings on all brokers of running broker groups.",
    },
}
"""Commands of two words, such as `topic list`: for each noun, its verbs with their help lines. `module_of` says where their code is."""
WITHOUT_CLUSTER = frozenset(
    {"dev", "sim", "completion", "spec", "demo", "config check", "config show", "config keys"}
    | {f"cluster {verb}" for verb in ("init", "roll", "configure", "add-machine", "remove-machine", "add-application", "renew")}
    | {f"cluster {verb}" for verb in ("change-password", "change-secret", "backup", "restore")}
    | {"store check", "store backup", "store restore", "store tail", "store give-up", "scripts"}
)
"""Tools that connect to no cluster, or find it in the folder of `trmq cluster init`. All others take a client's `-c FILE`."""


def version_text() -> str:
    """The text of `--version`. It also says whether the Rust extension is in use."""
    from trmq import kernel

    return f"trmq {VERSION}, {kernel.describe()}"


def unknown_command(word: str, noun: str | None = None) -> str:
    """The message for a command that does not exist, with the most similar one."""
    from difflib import get_close_matches

    known = [*VERBS, *NOUNS] if noun is None else [*NOUNS.get(noun, {})]
    near = get_close_matches(word, known, 1, 0.5)
    hint = f" Did you mean {near[0]}?" if near else ""
    typed = word if noun is None else f"{noun} {word}"
    return f"there is no command {typed}.{hint} The commands are: {', '.join(known)}."


def plain_help() -> str:
    """The text of `trmq --help` without the extra [cli]."""
    helps = {verb: text for verb, (_, text) in VERBS.items()} | NOUN_HELP
    lines = "\n".join(f"  {name:<11}{text}" for name, text in helps.items())
    note = f"Each command that is listed below testserver {needs_extra('cli')}"
    return f"Usage: trmq COMMAND\n\n{SUMMARY}\n\n{lines}\n\n{note}\n\n{EPILOGUE}"


def function_of(noun: str, verb: str) -> str:
    """The name of a command's function in `module_of(noun)`."""
    return f"{verb.replace('-', '_')}_{noun}"


def module_of(noun: str) -> str:
    """The module with the function `VERB_NOUN` for each verb of this noun."""
    return "trmq.cli.local.demo" if noun == "demo" else f"trmq.cli.tools.{noun}"
