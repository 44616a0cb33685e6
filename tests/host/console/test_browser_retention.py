"""The console names the topic and the group that hold expired files."""

import os

import pytest
from playwright.sync_api import expect

import trmq.sync
import trmq.testing
from host.console.rig import click, console_of

pytestmark = pytest.mark.slow

EXPIRING = {"fileReservedTime": 0, "cleanResourceInterval": 200, "mappedFileSizeCommitLog": 1 << 16, "maxMessageSize": 1 << 15}


def test_find_the_group_that_holds_files(page):
    with trmq.testing.broker(**EXPIRING) as broker, trmq.sync.connect(broker.namesrv) as mq, mq.producer() as producer:
        mq.admin.create_topic("orders", queues=1, attributes={"reserve.time": "168", "reserve.until.read": "billing"})
        for _ in range(4):
            producer.send("orders", os.urandom(20_000))
        with console_of(broker.namesrv) as console:
            page.goto(f"{console.url}/#topics")
            expect(page.locator("tbody tr", has_text="orders")).to_contain_text("7 dkeeps expired files")
            click(page, "orders", "link")
            expect(page.locator("main")).to_contain_text("keeps 64 KiB of expired files until group billing has read this topic.")
