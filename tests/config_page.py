"""Writes `docs/configuration.md`: `python tests/config_page.py`. The keys, defaults and meanings are those of the code."""

from __future__ import annotations

from pathlib import Path

from trmq.config import BrokerConfig, ControllerConfig, NamesrvConfig, pairs
from trmq.config.load import attributes

PAGE = Path(__file__).parent.parent / "docs" / "configuration.md"
INTRODUCTION = """\
# Configuration

A broker looks for each value in this order: a flag of `trmq serve`, the environment (`TRMQ_<KEY>` and `NAMESRV_ADDR`), the file
after `-c`, the default. The keys are those of Apache RocketMQ, so `trmq serve -c broker.conf` and `trmq namesrv -c namesrv.conf`
read Apache's files unchanged:

* An unknown key is refused. The error lists all such problems, each with the most similar key.
* An Apache key that trmq does not need is ignored, and listed once at the start. So is another server's key, and one that Apache ignores.
* An Apache key that asks for a missing feature (`enableSlaveActingMaster=true`, `aclEnable=true`) is refused.
  `metricsExporterType` and `tls.test.mode.enable` only get a warning.
* A file is UTF-8 or UTF-16. Its comments may also be in GBK or Latin-1.
* As for Apache, a comment behind a value, quotes and `$VARIABLES` are a part of the value. trmq warns, or names that cause in its error.
* Apache ignores `mapedFileSizeCommitLog` and `mapedFileSizeConsumeQueue`. trmq does so for a store with files of the default size.
  Otherwise they count, with a warning.

`--set KEY=VALUE` sets any key. `trmq config check FILE` judges a file as the start does. `trmq config show FILE` prints the effective
values and their sources. `trmq config keys` prints the tables below.

Apache's default store is `~/store`. trmq does not take it unasked: it warns if that folder has one, and `--store ~/store` serves it.
If `storePathCommitLog` lies outside the store, `trmq serve` links it there as `commitlog`. From then on, the tools for a store find it
without an option. A folder that seems to be another store's log is refused.

`mqadmin updateBrokerConfig` changes a running broker. The broker saves the change in its store, in `trmq/updated-config.json`, and
reads it at the next start. The change overrides flags, environment and file until you change that key in one of them.
`mqadmin updateNamesrvConfig` changes a running name server, which saves the change in `updated-config.json` in its folder.
"""


def text() -> str:
    parts = [INTRODUCTION]
    for title, kind in (("Broker", BrokerConfig), ("Name server", NamesrvConfig), ("Controller", ControllerConfig)):
        defaults = dict(pairs(kind()))
        default = {key: f"`{value}`" if value else "" for key, value in defaults.items()}
        shared = attributes(ControllerConfig) if kind is NamesrvConfig else {}
        rows = [f"| `{key}` | {default[key]} | {a.metadata['doc']} |" for key, a in attributes(kind).items() if key not in shared]
        rows += ["", "A name server also has all keys of a [controller](#controller), with the limits for connections."] if shared else []
        parts.append("\n".join([f"## {title}", "", "| key | default | meaning |", "| --- | --- | --- |", *rows]) + "\n")
    return "\n".join(parts)


if __name__ == "__main__":
    PAGE.write_text(text())
