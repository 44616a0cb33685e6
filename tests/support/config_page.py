"""Writes `docs/reference/configuration.md` from the keys, defaults and meanings in the code: `python tests/support/config_page.py`."""

from __future__ import annotations

from pathlib import Path

from trmq.config import BrokerConfig, ControllerConfig, NamesrvConfig, pairs
from trmq.config.load import attributes

PAGE = Path(__file__).parents[2] / "docs/reference/configuration.md"
INTRODUCTION = """\
# Configuration

A broker uses the first value that it finds for a setting, in this order: a flag of `trmq serve`, the environment (`TRMQ_<KEY>` and
`NAMESRV_ADDR`), the file that you give with `-c`, the default. `KEY` is the name of the setting. The broker does not read
the last settings of its table, `machines` to `secretKey`, from the environment. If `machines` is set, it also changes the defaults of other
settings: for example, it switches on Raft mode. The settings that trmq shares with Apache RocketMQ have the same names, and trmq
[reads Apache's files](differences.md#configuration-files).
Some limits of the servers have no setting, so you cannot change them; [Limits](limits.md) lists them.

The flag `--set KEY=VALUE` sets any setting. `trmq config check FILE` validates a file as the server does at its start.
`trmq config show FILE` prints the effective values and their sources. `trmq config keys` lists all settings.

`trmq config set` and `mqadmin updateBrokerConfig` [change the settings of a running broker group](../tasks/change-settings.md).
Each broker saves such a change in `trmq/updated-config.json` in its data directory.
The saved value overrides the flags, the environment and the file, until you change the same setting in one of these three.
`mqadmin updateNamesrvConfig` changes a running name server, which saves the change in `updated-config.json` in its directory.

In the tables, "empty: X" means that X applies if the setting is empty, and "0: X" that X applies if it is 0.
"ms" means milliseconds.
"""
ALSO = "A name server also has all settings of a [controller](#controller)."


def rows(kind: type) -> dict[str, str]:
    default = {key: f"`{value}`" if value else "" for key, value in pairs(kind())}
    own_first = sorted(attributes(kind).items(), key=lambda item: item[1].inherited)
    return {key: f"| `{key}` | {default[key]} | {each.metadata['doc']} |" for key, each in own_first}


def text() -> str:
    broker, names, controller = map(rows, (BrokerConfig, NamesrvConfig, ControllerConfig))
    shared = [row for key, row in broker.items() if row == names.get(key) == controller.get(key)]
    tables = {
        "Broker": [row for row in broker.values() if row not in shared],
        "Name server": [*(row for key, row in names.items() if key not in controller), "", ALSO],
        "Controller": [row for row in controller.values() if row not in shared],
        "All servers": shared,
    }
    head = ["| setting | default | meaning |", "| --- | --- | --- |"]
    return "\n".join([INTRODUCTION, *("\n".join([f"## {title}", "", *head, *lines, ""]) for title, lines in tables.items())])


if __name__ == "__main__":
    PAGE.write_text(text())
