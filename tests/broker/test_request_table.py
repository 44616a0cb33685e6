"""Every column of the table of requests is true. A new line is checked without a change here."""

from __future__ import annotations

from typing import Any

import pytest
from trio.testing import MockClock

from broker.harness import running
from trmq.broker.server.ports import VIP_PORT_STEP
from trmq.broker.server.requests import REQUESTS, TABLE
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command

READING = {"Get", "List"}


def test_no_code_has_two_lines() -> None:
    assert len(TABLE) == len(REQUESTS)


def test_permissions_agree_with_roles() -> None:
    for request in REQUESTS.values():
        if request.action in {"Pub", "Create", "Delete"}:
            assert request.role == "master", request
        if request.action in READING:
            assert request.role == "any", request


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
