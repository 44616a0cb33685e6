"""An operator's tasks in Chromium."""

import re

import pytest
from playwright.sync_api import expect

import trmq.sync
import trmq.testing
from console.rig import PATIENCE_S, chromium, console_of, make_dead_letters
from programs import need
from trmq.console.messages import PAGE

pytestmark = pytest.mark.slow

MARKUP = "<img/src=x/onerror=alert(1)><script>alert(2)</script>{name}$&"


@pytest.fixture(scope="module")
def browser():
    expect.set_options(timeout=PATIENCE_S * 1000)
    with chromium(need("chromium", "chromium-browser")) as running:
        yield running


@pytest.fixture
def page(browser):
    """A script error or a breach of the content security policy fails the test."""
    problems = []
    with browser.new_page(locale="en-US") as page:
        page.set_default_timeout(PATIENCE_S * 1000)
        page.on("pageerror", lambda error: problems.append(error))
        page.on("console", lambda said: "Content Security Policy" in said.text and problems.append(said.text))
        yield page
    assert problems == []


def click(within, name, role="button"):
    within.get_by_role(role, name=name, exact=True).first.click()


def test_watch_a_failover(page):
    with trmq.testing.cluster(mode="raft") as cluster, console_of(cluster.namesrv) as console:
        page.goto(console.url)
        expect(page.locator("h1")).to_contain_text("Healthy")
        old = cluster.master()
        address = cluster.address(old)
        expect(page.locator(".node.master")).to_contain_text(address)
        cluster.kill(old)
        new = cluster.address(cluster.master())
        expect(page.locator(".node.master")).to_contain_text(new)
        expect(page.locator("li .node.down")).to_contain_text(address)
        expect(page.locator("h1")).to_contain_text("Needs attention")
        cluster.restart(old)
        expect(page.locator("h1")).to_contain_text("Healthy")
        click(page, "Timeline", "link")
        for text in (f"{address} is down", f"{new} became the master", f"{address} is up"):
            expect(page.locator(".events")).to_contain_text(text)
    expect(page.get_by_role("alert")).to_contain_text("The console does not answer")


def test_find_a_topic_send_markup_and_read_it_as_text(page, console, mq):
    for topic in ("inbox", "other"):
        mq.admin.create_topic(topic, queues=2)
    page.goto(f"{console.url}/#topics")
    expect(page.locator("tbody")).to_contain_text("other")
    page.get_by_label("Filter").fill("INB")
    expect(page.locator("tbody tr")).to_have_count(1)
    click(page, "inbox", "link")
    expect(page.locator("tbody tr")).to_have_count(2)
    click(page.locator("main"), "Send a message", "link")
    for label in ("Tag", "Keys", "Body"):
        page.get_by_label(label).fill(MARKUP)
    click(page, "Send")
    page.get_by_role("status").get_by_role("link").click()
    expect(page.locator("td.clip")).to_have_text([MARKUP] * 3)
    page.locator("button.id").click()
    expect(page.locator("pre")).to_have_text(MARKUP)
    expect(page.locator("dd", has_text=MARKUP)).to_have_count(2)
    page.goto(f"{console.url}/#group?name=<img>")
    expect(page.get_by_role("alert")).to_contain_text("<img>")
    assert page.evaluate("() => { try { document.body.innerHTML = '<b>'; } catch (error) { return error.name; } }") == "TypeError"


def test_search_by_key_and_read_the_trace(page, console, broker):
    with trmq.sync.connect(broker.namesrv, message_trace=True) as mq, mq.producer(group="checkout") as producer:
        mq.admin.create_topic("traced")
        for key in ("o-17", "o-18"):
            producer.send("traced", key.encode(), keys=[key])
    page.goto(f"{console.url}/#messages")
    page.get_by_label("Topic").fill("traced")
    click(page, "By key")
    page.get_by_label("Key").fill("o-17")
    click(page, "Search")
    page.locator("button.id").click()
    expect(page.locator("dialog tbody tr")).to_contain_text("checkout")


def test_a_search_by_key_says_that_it_has_left_messages_out(page, console, mq):
    mq.admin.create_topic("many", queues=1)
    with mq.producer() as producer:
        producer.send_batch("many", [producer.prepare("many", b"x", keys=["k"]) for _ in range(70)])
    page.goto(f"{console.url}/#messages?by=key&topic=many&text=k")
    expect(page.get_by_text("set Until for older ones")).to_be_visible()


def test_resend_a_dead_letter_and_see_the_lag_rise(page, console, mq):
    make_dead_letters(mq, "billing", [b"first", b"second"], MARKUP)
    page.goto(f"{console.url}/#dead-letters")
    click(page, "billing", "link")
    row = page.get_by_role("row").filter(has_text="second")
    expect(row).to_contain_text(MARKUP)
    row.get_by_role("checkbox").check()
    for outcome in ("Resent", "Already resent"):
        click(page, "Resend selected")
        expect(row.locator(".badge")).to_have_text(outcome)
    with mq.reader("%RETRY%billing") as reader:
        assert [message.body for message in reader.getmany(timeout=PATIENCE_S)] == [b"second"]
    click(page, "Consumer groups", "link")
    click(page, "billing", "link")
    expect(page.locator(".chart title").last).to_have_text(re.compile(r"\s1$"))


def test_log_in_and_out_in_chinese(page, guarded):
    page.goto(f"{guarded.url}/#send?topic=orders")
    click(page, "中文")
    page.get_by_label("消息体").fill("你好")
    click(page, "发送")
    page.get_by_label("用户名").fill("shop")
    for password, outcome in (("wrong", "未通过"), ("s3cret", "SEND_OK")):
        page.get_by_label("密码").fill(password)
        click(page.get_by_role("dialog"), "登录")
        expect(page.locator(".notice")).to_contain_text(outcome)
    click(page, "退出登录")
    expect(page.locator(".account")).to_have_text("登录")


def test_the_oldest_dead_letter_is_on_the_next_page(page, console, mq):
    mq.admin.create_topic("%DLQ%paged", queues=1)
    with mq.producer() as producer:
        for body in [b"oldest"] + [b"newer"] * PAGE:
            producer.send("%DLQ%paged", body)
    page.goto(f"{console.url}/#dead-letters?name=paged")
    click(page, "Next page", "link")
    expect(page.get_by_role("row").filter(has_text="oldest")).to_be_visible()
