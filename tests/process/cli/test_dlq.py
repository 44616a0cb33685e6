"""`trmq dlq`, from the words of the command line to a broker."""

from __future__ import annotations

import json
from typing import Any

import pytest

import trmq.sync
from trmq.cli.app import run_tool
from trmq.cli.tools.input_lines import Line, parse
from trmq.client.values.messages import decode_pulled
from trmq.errors import ConfigError


@pytest.mark.slow
def test_dead_letters_are_listed_shown_exported_and_resent(trmq_broker: Any, capfd: pytest.CaptureFixture[str]) -> None:
    def dlq(line: str, code: int = 0) -> tuple[str, str]:
        assert run_tool(["dlq", *line.split(), "-n", trmq_broker.namesrv]) == code
        return capfd.readouterr()

    def column(line: str, name: str) -> list[str]:
        return [json.loads(row)[name] for row in dlq(line)[0].splitlines()]

    with trmq.sync.connect(trmq_broker.namesrv) as mq:
        mq.admin.create_topic("T", queues=1)
        with mq.producer() as producer:
            producer.send_batch("T", ["0", "1", "2"])
        for _ in range(3):
            with mq.consumer("T", group="G", from_where="first") as consumer:
                next(consumer).nack(delay_level=-1)
        ids = column("list G -o jsonl", "message_id")
        assert column("export G --topic T", "body") == ["0", "1", "2"]
        exported = dlq("export G")[0].encode().splitlines()
        assert [parse(mq.producer(), "U", line, 1, True, Line("")).body for line in exported] == [b"0", b"1", b"2"]
        assert column("export G --topic other", "body") == []
        assert column("export G --since latest", "body") == []
        assert "more than 2" in (dlq("list G --max 2"))[1]
        assert column(f"show G {ids[1]} -o json", "origin_topic") == ["T"]
        assert "no dead letter NONE" in (dlq("show G NONE", 1))[1]
        assert "group H does not exist" in (dlq("list H", 1))[1]
        with pytest.raises(ConfigError, match="--yes"):
            dlq("resend G")
        assert (dlq("resend G --dry-run --yes"))[1] == "3 would resend\n"
        assert column(f"resend G --yes --id {ids[1]} -o jsonl", "outcome") == ["resent"]
        assert column("resend G --yes -o jsonl", "outcome") == ["resent", "already resent", "resent"]
        mq.admin.create_topic("T", perm=4)
        assert (dlq("resend G --yes --again --to-origin", 1))[1] == "3 failed\n"


@pytest.mark.slow
def test_a_damaged_dead_letter_hides_no_other(trmq_broker: Any, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    def rotten(data: bytes, *rest: Any) -> Any:
        return decode_pulled(bytes(data).replace(b"damaged", b"DAMAGED"), *rest)

    monkeypatch.setattr("trmq.client.fetch.pull_source.decode_pulled", rotten)
    with trmq.sync.connect(trmq_broker.namesrv) as mq, mq.producer() as producer:
        mq.admin.create_group("D")
        mq.admin.create_topic("%DLQ%D", queues=1)
        for body in ("before", "damaged", "after"):
            producer.send("%DLQ%D", body)
    assert run_tool(["dlq", "list", "D", "-o", "jsonl", "-n", trmq_broker.namesrv]) == 7
    out, err = capfd.readouterr()
    assert [json.loads(row)["body"] for row in out.splitlines()] == ["before", "after"]
    assert "1 damaged" in err
