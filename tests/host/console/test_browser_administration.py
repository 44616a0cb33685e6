"""Users, brokers, a topic's retention, purge and deletion, and a message's properties, in Chromium."""

import re

import pytest
from playwright.sync_api import expect

import trmq.sync
import trmq.testing
from host.console.rig import ACCESS, AS_ROOT, MARKUP, PATIENCE_S, ROOT, click, console_of, log_in, with_backlog
from support.waiting import wait_until
from trmq.client.core import instance
from trmq.common.installation import VERSION

pytestmark = pytest.mark.slow


def confirm(page, label="Apply the change"):
    """Confirm the preview in the dialog, wait for the result, and close the dialog."""
    dialog = page.get_by_role("dialog")
    click(dialog, label)
    expect(dialog.locator(".notice.good")).to_be_visible()
    click(dialog, "Close")


def give_password(page, password, again):
    page.get_by_label("New password").fill(password)
    page.get_by_label("Repeat the password").fill(again)
    click(page, "Preview")


def test_the_life_of_a_user(page, guarded, guarded_broker):
    with trmq.sync.connect(guarded_broker.namesrv, credentials=ROOT) as mq:
        access = mq.admin.access
        dialog = page.get_by_role("dialog")
        page.goto(f"{guarded.url}/#users")
        log_in(dialog, "root", "root-secret")
        expect(page.locator("tr", has_text="root")).to_contain_text("In the brokers' configuration")
        click(page, "Create a user")
        dialog.get_by_label("Name").fill("ann")
        give_password(page, "hunter-1", "hunter-2")
        expect(page.get_by_role("alert")).to_have_text("The two passwords differ.")
        give_password(page, "hunter-1", "hunter-1")
        expect(dialog.locator("dd").first).to_have_text("ann")
        assert "hunter" not in page.content()
        confirm(page, "Create")
        click(page, "ann", "link")

        click(page, "Add a permission")
        dialog.get_by_label("Name").fill("orders-*")
        for action in "Pub", "Sub":
            dialog.get_by_label(action, exact=True).check()
        click(page, "Preview")
        confirm(page)
        expect(page.locator("main tbody td")).to_have_text(["Topic:orders-*", "Allow", "Pub, Sub", "Any", "Revoke"])
        click(page, "Revoke")
        confirm(page)
        assert access.permissions("ann") == []

        click(page, "Change the password")
        page.get_by_label("Accept the old password too").check()
        give_password(page, "hunter-3", "hunter-3")
        confirm(page)
        click(page, "Revoke the old password")
        confirm(page)
        assert [guarded.ask("login", user="ann", password=one)[0] for one in ("hunter-1", "hunter-3")] == [401, 200]

        click(page, "Change the user")
        page.get_by_label("Status").select_option("Disabled")
        click(page, "Preview")
        confirm(page)
        expect(page.locator("main dd .badge")).to_have_text("Disabled")
        click(page, "Delete the user")
        click(dialog, "Delete")
        expect(page.locator("td.name")).to_have_text(["root", "shop"])


def test_a_user_without_the_right_reads_why_and_a_read_only_console_offers_no_change(page, guarded_broker):
    with console_of(guarded_broker.namesrv, "--read-only", **AS_ROOT) as console:
        console.brokers_up(1)
        page.goto(f"{console.url}/#user?name=shop")
        log_in(page.get_by_role("dialog"), "shop", "s3cret")
        expect(page.get_by_role("alert")).to_contain_text("no permission")
        click(page, "Log out")
        log_in(page.get_by_role("dialog"), "root", "root-secret")
        expect(page.locator("tbody")).to_contain_text("Topic:orders")
        expect(page.locator("main button:visible:not(th button)")).to_have_count(0)


def test_from_the_overview_to_a_broker_its_clients_and_its_settings(page, console, broker, mq, monkeypatch):
    mq.admin.create_topic("watched", queues=1)
    heartbeat_bodies = instance.heartbeat_bodies
    monkeypatch.setattr(instance, "heartbeat_bodies", lambda client_id, *groups: heartbeat_bodies(MARKUP, *groups))
    with trmq.sync.connect(broker.namesrv) as marked, marked.consumer("watched", group="watchers"):
        wait_until(lambda: mq.admin.members("watchers"), "the member is online", PATIENCE_S)
        address = mq.admin.masters()[0].address
        page.goto(console.url)
        click(page.locator(".node"), address, "link")
        expect(page.locator("dd").first).to_have_text(f"trmq {VERSION}")
        page.get_by_label("Client, address or group").fill("watchers")
        click(page, "Search")
        expect(page.locator("td[data-label=Client]")).to_have_text([MARKUP])
        for width in 360, 800, 1400:
            page.set_viewport_size({"width": width, "height": 800})
            assert page.evaluate("document.documentElement.scrollWidth") <= width
    keys = page.locator("td[data-label=Setting]")
    expect(keys.filter(has_text="traceTopicEnable")).to_be_visible()
    expect(keys.filter(has_text="fileReservedTime")).to_have_count(0)
    page.get_by_label("Filter").fill("filereserved")
    expect(keys).to_have_text(["fileReservedTime"])
    click(page, "Brokers", "link")
    expect(page.locator("tr", has_text=address)).to_contain_text("Master")


def test_change_the_retention_of_a_topic_then_purge_and_delete_it(page, acting, mq):
    with_backlog(mq, "doomed", consumed=(0,), stored=(3,))
    address = mq.admin.masters()[0].address
    days = int(mq.admin.broker_config(address)["fileReservedTime"]) // 24
    dialog = page.get_by_role("dialog")
    kept_for = page.locator(".figures div", has_text="Kept for").locator("strong")
    page.goto(f"{acting.url}/#topic?name=doomed")
    expect(kept_for).to_have_text(f"{days} d")
    click(page, "Change the retention")
    dialog.get_by_label("Kept for").fill("60")
    dialog.get_by_label("Unit").select_option("hours")
    dialog.get_by_label("And until read by").fill("doomed, later")
    click(page, "Preview")
    expect(dialog.get_by_role("status")).to_contain_text("Group later does not exist yet")
    confirm(page)
    expect(kept_for).to_have_text("60 h")

    click(page, "Purge the topic")
    expect(dialog.locator("dd").last).to_have_text("3")
    assert mq.admin.topic_stats("doomed")[0].min_offset == 0
    confirm(page, "Purge")
    assert mq.admin.topic_stats("doomed")[0].min_offset == 3
    click(page, "Delete the topic")
    click(dialog, "Delete")
    expect(page.locator("main h1")).to_have_text("Topics")
    assert "doomed" not in mq.admin.topics()


def test_a_page_says_what_its_changes_need_in_place_of_their_buttons(page):
    keys = ACCESS | {"authenticationEnabled": "false", "authorizationEnabled": "false"}
    pages = {"topic?name=kept": "--allow-deletions", "users": "authorizationEnabled", "user?name=idle": "No permissions."}
    main = page.locator("main")
    with (
        trmq.testing.broker(**keys) as broker,
        trmq.sync.connect(broker.namesrv, credentials=ROOT) as mq,
        console_of(broker.namesrv, "--allow-changes") as console,
    ):
        mq.admin.create_topic("kept", queues=1)
        mq.admin.access.create_user("idle", "s3cret")
        console.brokers_up(1)
        for place, words in pages.items():
            page.goto(f"{console.url}/#{place}")
            expect(main).to_contain_text(words)
            expect(main.get_by_role("button", name=re.compile("Purge|Delete|retention|user|permission"))).to_have_count(0)


def test_a_warning_of_a_broker_is_shown_with_the_result(page, guarded, guarded_broker):
    with trmq.sync.connect(guarded_broker.namesrv, credentials=ROOT) as mq:
        mq.admin.access.create_user("boss", "s3cret", is_super=True)
        dialog = page.get_by_role("dialog")
        page.goto(f"{guarded.url}/#user?name=boss")
        log_in(dialog, "root", "root-secret")
        click(page, "Add a permission")
        dialog.get_by_label("Name").fill("orders")
        dialog.get_by_label("Pub", exact=True).check()
        click(page, "Preview")
        click(dialog, "Apply the change")
        expect(dialog.locator(".notice.warn")).to_contain_text("have no effect")
        mq.admin.access.delete_user("boss")


def test_a_retention_that_the_brokers_do_not_report_is_unknown_and_stays(page, broker, mq):
    as_apache = (
        "-c",
        "import runpy, trmq.cluster_ops.survey.topic_shares as s, trmq.errors as e\n"
        "async def unknown(*_): raise e.RemoteRefused(3, 'not supported')\n"
        "s._in_pages = unknown; runpy.run_module('trmq', run_name='__main__')",
    )
    mq.admin.create_topic("foreign", queues=1, attributes={"reserve.time": "5"})
    with console_of(broker.namesrv, "--allow-deletions", program=as_apache) as console:
        console.brokers_up(1)
        page.goto(f"{console.url}/#topic?name=foreign")
        expect(page.locator(".figures div", has_text="Kept for").locator("strong")).to_have_text("Not known")
        click(page, "Change the retention")
        page.get_by_role("dialog").get_by_label("And until read by").fill("billing")
        click(page, "Preview")
        confirm(page)
        assert console.ok("set-retention", topic="foreign", keep_s=0)["before"] == {"keep_hours": 5, "until_read": ["billing"]}


def test_send_a_message_with_properties(page, console, mq):
    mq.admin.create_topic("described", queues=1)
    page.goto(f"{console.url}/#send?topic=described")
    page.get_by_label("Body").fill("paid")
    for text, words in ("region", "NAME=VALUE"), ("a=1\na=2", "twice"):
        page.get_by_label("Properties").fill(text)
        click(page, "Send")
        expect(page.get_by_role("alert")).to_contain_text(words)
    page.get_by_label("Properties").fill(f"region = eu\n\nnote={MARKUP}\n")
    click(page, "Send")
    page.get_by_role("status").get_by_role("link").click()
    page.locator("button.id").click()
    expect(page.locator("dialog dd", has_text=MARKUP)).to_be_visible()
    with mq.reader("described") as reader:
        assert [one.user_properties for one in reader.getmany(timeout=PATIENCE_S)] == [{"region": "eu", "note": MARKUP}]
