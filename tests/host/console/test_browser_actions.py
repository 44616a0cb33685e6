"""Finding out why a group is stuck and where a message is, and the changes, in Chromium."""

import pytest
from playwright.sync_api import expect

import trmq.sync
import trmq.testing
from host.console.rig import IMPATIENT, PATIENCE_S, click, console_of, make_dead_letters, offsets_of, with_backlog

pytestmark = pytest.mark.slow


def test_from_the_overview_to_the_message_that_a_member_is_stuck_at_and_past_it(page):
    with (
        trmq.testing.broker() as broker,
        trmq.sync.connect(broker.namesrv) as mq,
        console_of(broker.namesrv, "--allow-changes", program=IMPATIENT) as console,
    ):
        page.goto(console.url)
        expect(page.locator("h1")).to_contain_text("Healthy")
        with_backlog(mq, "shipping", consumed=(1,), stored=(3,))
        with mq.consumer("shipping", group="shipping") as consumer:
            assert consumer.receive(timeout=PATIENCE_S).body == b"1"
            stuck = page.locator("[data-cause=member_stuck]")
            expect(stuck).to_contain_text(mq.client_id)
            expect(page.locator("h1")).to_contain_text("Needs attention")
            click(stuck, "shipping", "link")
            expect(page.locator("tr.bad td[data-label=Owner]")).to_have_text(mq.client_id)
            expect(page.locator("td[data-label=Subscriptions]")).to_contain_text("shipping")
            click(page, "Open the message that it is stuck at", "link")
            expect(page.locator("pre")).to_have_text("1")
            expect(page.locator("[data-state]")).to_contain_text("shipping")
            page.go_back()
            click(page, "中文")
            expect(stuck).to_contain_text("卡在位点 1")
            click(page, "跳过这条消息")
            expect(page.locator("td[data-label=跳过]")).to_have_text("1")
            click(page, "移动位点")
            expect(page.locator("dialog .notice.good")).to_be_visible()
            assert offsets_of(mq, "shipping") == [2]


def test_a_message_shows_its_fate_for_each_group(page, console, mq):
    make_dead_letters(mq, "fated", [b"poison"])
    for group, ms in ("ahead", -1), ("behind", 0):
        mq.admin.create_group(group)
        mq.admin.reset_offset(group, "fated", to_ms=ms)
    page.goto(f"{console.url}/#messages?topic=fated")
    page.locator("button.id").click()
    for group, state in ("ahead", "passed"), ("behind", "waiting"), ("fated", "dead"):
        expect(page.locator(f"[data-state={state}] td").first).to_have_text(group)


def test_a_topic_shows_its_pending_timers(page, console, mq):
    mq.admin.create_topic("timed", queues=1)
    with mq.producer() as producer:
        sent = producer.send("timed", b"cancel it", keys=["o-17"], delay=3600)
    page.goto(f"{console.url}/#topic?name=timed")
    click(page.locator(".figures div", has_text="Pending scheduled messages"), "1")
    expect(page.locator("dialog tbody")).to_contain_text(sent.message_id)
    page.goto(f"{console.url}/#messages?by=key&topic=timed&text=o-17")
    page.locator("button.id").click()
    expect(page.locator("[data-state=timer]")).to_be_visible()


def test_an_edit_withdraws_the_preview_of_a_reset(page, acting, mq):
    with_backlog(mq, "rewound", consumed=(2, 1), stored=(5, 3))
    page.goto(f"{acting.url}/#group?name=rewound")
    expect(page.locator("tbody").first).to_contain_text("rewound")
    click(page, "Reset offsets")
    click(page, "Preview")
    expect(page.locator("td[data-label=Skipped]")).to_have_text(["3", "2"])
    page.get_by_label("Move to").select_option("earliest")
    expect(page.get_by_role("button", name="Move the offsets")).to_have_count(0)
    click(page, "Preview")
    expect(page.locator("td[data-label=Repeated]")).to_have_text(["2", "1"])
    assert offsets_of(mq, "rewound") == [2, 1]
    click(page, "Move the offsets")
    expect(page.locator("dialog .notice")).to_have_text("The offsets are moved. Skipped: 0. Repeated: 3.")
    assert offsets_of(mq, "rewound") == [0, 0]


def test_create_a_topic_and_a_group_and_change_one(page, acting, mq):
    for kind, label in ("topic", "Queues on each broker group"), ("group", "Retries before a dead letter"):
        page.goto(f"{acting.url}/#{kind}s")
        click(page, f"Create a {kind}")
        page.get_by_label("Name", exact=True).fill("fresh")
        page.get_by_label(label).fill("3")
        click(page, "Preview")
        click(page, "Create")
        click(page.get_by_role("dialog"), "fresh", "link")
        expect(page.locator("dd").first).to_have_text("3")
    click(page, "Change the group")
    page.get_by_label("May consume").select_option("No")
    click(page, "Preview")
    click(page, "Apply the change")
    expect(page.locator("dialog .notice.good")).to_be_visible()
    group = mq.admin.group("fresh")
    assert (len(mq.admin.route("fresh").publish), group["retryMaxTimes"], group["consumeEnable"]) == (3, 3, False)


def test_pause_and_limit_a_group(page, acting, mq):
    mq.admin.create_group("hasty")
    page.goto(f"{acting.url}/#group?name=hasty")
    click(page, "Change the group")
    page.get_by_label("Rate limit").fill("100")
    page.get_by_label("Paused").select_option("Until it is resumed")
    click(page, "Preview")
    click(page, "Apply the change")
    expect(page.locator("dialog .notice.good")).to_be_visible()
    page.reload()
    expect(page.locator("[data-cause=paused]")).to_contain_text("trmq group resume hasty")
    expect(page.locator("dd", has_text="100 / s at each broker group")).to_be_visible()


def test_hand_the_masters_role_over_and_see_a_read_only_broker(page):
    with trmq.testing.cluster(mode="raft") as cluster, console_of(cluster.namesrv, "--allow-changes") as console:
        page.goto(console.url)
        new = cluster.address(next(name for name in cluster.brokers if name != cluster.master()))
        click(page.locator(".node.slave", has_text=new), "Make master")
        expect(page.get_by_role("dialog")).to_contain_text(new)
        assert cluster.address(cluster.master()) != new
        click(page, "Transfer")
        expect(page.locator("dialog .notice")).to_have_text(f"{new} is the master")
        assert cluster.address(cluster.master()) == new
        with trmq.sync.connect(cluster.namesrv) as mq:
            mq.admin.update_broker_config(new, {"brokerPermission": "4"})
        expect(page.locator(".broker-group header")).to_contain_text("Read-only")


def test_a_console_says_how_to_switch_changes_on_and_a_read_only_one_offers_none(page, console, broker):
    page.goto(f"{console.url}/#topics")
    click(page, "Create a topic")
    expect(page.get_by_role("dialog")).to_contain_text("--allow-changes")
    with console_of(broker.namesrv, "--read-only") as read_only:
        page.goto(f"{read_only.url}/#topics")
        expect(page.locator(".account")).to_have_text("Read-only console")
        for text in "Create a topic", "Send a message":
            expect(page.get_by_text(text)).to_be_hidden()


def test_a_group_that_is_refused_needs_attention_before_it_is_stuck(page):
    with trmq.testing.broker() as broker, trmq.sync.connect(broker.namesrv) as mq, console_of(broker.namesrv) as console:
        with_backlog(mq, "paused", consumed=(0,), stored=(0,))
        mq.admin.create_group("paused", consumeEnable=False)
        page.goto(console.url)
        expect(page.get_by_role("status")).to_have_text("Groups that are too slow, fail often or are refused: 1")
        expect(page.locator("h1")).to_contain_text("Needs attention")
