"""Every column of the table of requests is true. A new line is checked without a change here."""

from __future__ import annotations

from inspect import signature
from typing import Any

import pytest
from trio.testing import MockClock

from broker.harness import running
from trmq.broker.ports import VIP_PORT_STEP
from trmq.broker.requests import REQUESTS, TABLE, parse
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command

READING = {"Get", "List"}


def test_no_code_has_two_lines() -> None:
    assert len(list(parse(TABLE))) == len(REQUESTS)


def test_each_column_has_a_known_value() -> None:
    for request in REQUESTS.values():
        signature(request.handler).bind("broker", "conn", "command")
        assert request.role in {"any", "master"}, request
        assert request.port in {"both", "main"}, request
        assert request.action in {"Pub", "Sub", "Create", "Update", "Delete", *READING}, request
        assert request.resource in {"topic", "group", "both", "cluster", "super", "anyone"}, request
        assert request.pace in {"now", "steps", "table"}, request


def test_permissions_agree_with_roles() -> None:
    for request in REQUESTS.values():
        if request.action in {"Pub", "Create", "Delete"}:
            assert request.role == "master", request
        if request.action in READING:
            assert request.role == "any", request


def test_one_line_may_have_several_codes() -> None:
    lines = "heading\nSEND_MESSAGE,SEND_MESSAGE_V2 SendMessage,SendMessageV2 send.send_message master both Pub:topic now"
    assert [(one.code, one.header) for one in parse(lines)] == [(code, REQUESTS[code].header) for code in (10, 310)]


async def test_each_handler_decodes_the_header_of_its_line(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    decoded: dict[int, type] = {}
    original = Command.header

    def header(command: Command, kind: Any) -> Any:
        decoded.setdefault(command.code, kind)
        return original(command, kind)

    monkeypatch.setattr(Command, "header", header)
    async with running() as lab:
        client = await lab.client()
        for code in REQUESTS:
            await client.ask(code)
    assert decoded == {code: request.header for code, request in REQUESTS.items() if request.header is not None}


async def test_the_vip_port_serves_the_lines_for_both_ports(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client(port=lab.broker.address[1] - VIP_PORT_STEP)
        for code, request in REQUESTS.items():
            assert ((await client.ask(code)).code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED) == (request.port == "main"), request


async def test_a_slave_refuses_the_lines_for_a_master(autojump_clock: MockClock) -> None:
    async with running(broker_role="SLAVE", broker_id=1) as lab:
        client = await lab.client()
        for code, request in REQUESTS.items():
            remark = (await client.ask(code)).remark or ""
            assert ("is a slave" in remark or "no master available" in remark) == (request.role == "master"), request
