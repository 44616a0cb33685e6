"""docs/reference/apache-servers.md is true: at each server, each call and command works, or raises an error before it changes anything.

With `TRMQ_WRITE_TABLE=1` and `-n0`, a test writes its columns of the page's tables instead of comparing them.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import pytest
import trio

import trmq
from interop import jvm
from trmq.wire.codes import is_denied

from .calls import CALLS
from .commands import COMMANDS, MISUSES
from .play import Outcomes, play
from .servers import APPLICATION, OLDER, plain, with_acl, with_proxy
from .stage import CommandFailed

pytestmark = pytest.mark.skipif(jvm.VERSION != jvm.USUAL, reason=f"the table is about Apache {jvm.USUAL}")

PAGE = Path(__file__).parents[3] / "docs/reference/apache-servers.md"
WITH_COMMANDS = "4.9 with ACL", "Apache 5.1"
NEED_MORE = "`user`", "`ha promote`"
"""The rows that need users or a slave."""
REMEDIES = {
    "give a `delay_level` instead": "use `delay_level`",
    "give a `sharding_key` instead": "use `sharding_key`",
    "use `consumer` instead": "use `consumer`",
    "send the delayed message outside of one": "send it outside of one",
    "leave them out": "leave them out",
    "stop them first": "stop them first",
    "set its attribute message.type": "create a topic of that type",
    "reset its consumer groups to the end": "reset its groups",
    "replace them with this release of trmq": "needs trmq's broker",
    "does not support this call: use trmq's broker\n": "needs trmq's broker",  # the end of a command's line
    "upgrade the broker": "upgrade",
    "connect to the name servers": "use the name servers",
}
"""A part of an error -> its words in the table. The first that fits counts."""


def cell(error: trmq.TrmqError | None) -> str:
    if error is None:
        return "works"
    remedy = next((words for part, words in REMEDIES.items() if any(part in str(text) for text in error.args)), None)
    if isinstance(error, CommandFailed):
        return "**fails**" if remedy is None else f"**fails**: {remedy}"
    assert remedy is not None, f"no remedy in: {error}"
    return f"**raises**: {remedy}"


def with_column(page: str, table: str, column: str, cells: Mapping[str, str]) -> str:
    """The page with these `cells`, by their rows' titles. `table` is the heading of the table's first column."""
    start = page.index(f"| {table} |")
    end = page.index("\n\n", start)
    head, rule, *rows = [line[2:-2].split(" | ") for line in page[start:end].splitlines()]
    known = {row[0]: row for row in rows}
    rows = [known.get(title, [title] + ["?"] * (len(head) - 1)) for title in cells]
    for row in rows:
        row[head.index(column)] = cells[row[0]]
    return page[:start] + "\n".join(f"| {' | '.join(row)} |" for row in (head, rule, *rows)) + page[end:]


def compare(column: str, outcomes: Outcomes) -> None:
    page = PAGE.read_text()
    for table, calls in ("Call", CALLS), ("`trmq ...`", COMMANDS):
        if calls[0].title in outcomes:
            page = with_column(page, table, column, {call.title: cell(outcomes[call.title]) for call in calls})
    if os.environ.get("TRMQ_WRITE_TABLE"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "run this test with TRMQ_WRITE_TABLE=1"


async def send_to(address: str) -> None:
    async with trmq.connect(address) as mq, mq.producer(timeout=30) as producer:
        await producer.send("orders", b"m")


def test_every_call_and_command_works_at_trmq(tmp_path: Path) -> None:
    """So an error in the table is not the fault of its program."""
    with plain("trmq", tmp_path) as server:
        outcomes = trio.run(play, [*CALLS, *(one for one in COMMANDS if not one.title.startswith(NEED_MORE))], server)
    assert {title: error for title, error in outcomes.items() if error is not None} == {}


@pytest.mark.parametrize("column", OLDER)
def test_the_table_shows_what_happens_at_an_older_apache(tmp_path: Path, column: str) -> None:
    commands = [*COMMANDS, *MISUSES] if column in WITH_COMMANDS else []
    with OLDER[column](tmp_path) as server:
        compare(column, trio.run(play, [*CALLS, *commands], server))


def test_the_table_shows_what_happens_at_apache_and_its_proxy(tmp_path: Path) -> None:
    with with_proxy(tmp_path) as (server, proxy, grpc_address):
        compare("Apache 5.5", trio.run(play, CALLS, server))
        compare("Apache's proxy", trio.run(play, CALLS, proxy))
        with pytest.raises(trmq.ConfigError, match=f"{grpc_address} is a gRPC port"):
            trio.run(send_to, grpc_address)


@pytest.mark.long
def test_acl_1_denies_a_user_who_is_no_admin_only_the_changes_of_settings(tmp_path: Path) -> None:
    with with_acl(tmp_path) as server:
        outcomes = trio.run(play, CALLS, server._replace(user=APPLICATION))
    denied = {title for title, error in outcomes.items() if isinstance(error, trmq.RemoteRefused) and is_denied(error.code, error.remark)}
    assert all(any(name in title for name in ("create_", "update_", "limit_")) for title in denied), denied
    assert denied
    for title, error in outcomes.items():
        if title not in denied:
            assert PAGE.read_text().partition(f"\n| {title} | ")[2].split(" | ")[1] == cell(error), title
