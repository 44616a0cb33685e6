"""An operator's tasks in Chromium."""

import re
import socket

import pytest
from playwright.sync_api import expect

import trmq.sync
import trmq.testing
from host.console.rig import AS_ROOT, MARKUP, PATIENCE_S, click, console_of, log_in, make_dead_letters, with_backlog
from support.waiting import wait_until
from trmq.console.fields import PAGE

pytestmark = pytest.mark.slow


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
    expect(page.locator("dialog .stack > dl dd", has_text=MARKUP)).to_have_count(2)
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
    page.get_by_label("Key", exact=True).fill("o-17")
    click(page, "Search")
    page.locator("button.id").click()
    expect(page.locator("dialog tbody tr").last).to_contain_text("checkout")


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
    click(page, "Resend selected")
    expect(page.get_by_role("status")).to_have_text("Dead letters that billing will get again: 1.")
    assert mq.admin.topic_stats("%RETRY%billing")[0].max_offset == 0
    click(page, "Resend")
    expect(row.locator(".badge")).to_have_text("Resent")
    page.reload()
    expect(page.locator("tbody .badge")).to_have_text(["Resent"])
    row.get_by_role("checkbox").check()
    click(page, "Resend selected")
    expect(row.locator(".badge")).to_have_text("Already resent")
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


@pytest.mark.parametrize("address", ["topics", "messages?topic=orders"], ids=["page that refreshes", "page that does not"])
def test_a_required_login_comes_before_the_page_and_its_end_removes_the_page(page, guarded_broker, address):
    with console_of(guarded_broker.namesrv, "--require-login", **AS_ROOT) as console:
        wait_until(lambda: console.ask("login", user="root", password="root-secret")[0] == 200, "a broker answers", PATIENCE_S)
        token = console.ok("login", user="root", password="root-secret")["token"]
        console.ok("send", token, topic="orders", body="one of the orders")
        page.goto(f"{console.url}/#{address}")
        log_in(page, "root", "wrong")
        expect(page.get_by_role("alert")).to_contain_text("do not accept")
        log_in(page, "root", "root-secret")
        expect(page.locator("tbody")).to_contain_text("orders")

        console.ok("logout", page.evaluate("sessionStorage.getItem('login')"), now=True)
        expect(page.get_by_role("status")).to_contain_text("Your login has expired")
        assert "orders" not in page.content()
        log_in(page, "root", "root-secret")
        expect(page.locator("tbody")).to_contain_text("orders")

        click(page, "Log out")
        expect(page.locator("h1")).to_have_text("Log in")
        expect(page.get_by_role("status")).to_have_count(0)


def test_the_form_says_in_chinese_that_no_broker_can_check_the_password(page):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with console_of(f"127.0.0.1:{closed.getsockname()[1]}", "--require-login") as console:
            page.goto(console.url)
            click(page, "中文")
            page.get_by_label("用户名").fill("shop")
            page.get_by_label("密码").fill("s3cret")
            click(page, "登录")
            expect(page.get_by_role("alert")).to_contain_text("没有 Broker 能验证密码")


def test_the_oldest_dead_letter_is_on_the_next_page(page, console, mq):
    mq.admin.create_topic("%DLQ%paged", queues=1)
    with mq.producer() as producer:
        for body in [b"oldest"] + [b"newer"] * PAGE:
            producer.send("%DLQ%paged", body)
    page.goto(f"{console.url}/#dead-letters?name=paged")
    click(page, "Next page", "link")
    expect(page.get_by_role("row").filter(has_text="oldest")).to_be_visible()


def test_turn_pages_filter_and_follow_a_topic(page, console, mq):
    mq.admin.create_topic("ticks", queues=1)
    bodies = page.locator("td.wide")
    with mq.producer() as producer:
        producer.send_batch("ticks", [producer.prepare("ticks", b"%d" % n, properties={"n": str(n)}) for n in range(PAGE + 2)])
        page.goto(f"{console.url}/#messages?topic=ticks")
        click(page, "Next page")
        expect(bodies).to_have_text(["1", "0"])
        click(page, "Previous page")
        expect(bodies).to_have_count(PAGE)
        click(page, "Live")
        expect(page.get_by_role("button", name="Follow")).to_be_visible()
        page.get_by_label("Filter by").select_option("SQL92")
        page.get_by_label("Filter (optional)").fill("n = 7 OR n > 100")
        click(page, "Follow")
        expect(bodies).to_have_text(["7"])
        for n in 99, 101:
            producer.send("ticks", b"%d" % n, properties={"n": str(n)})
        expect(bodies).to_have_text(["101", "7"])
    page.locator("button.id").first.click()
    expect(page.locator("pre")).to_have_text("101")


def test_json_is_formatted_with_all_its_digits_and_copied_as_sent(page, console, mq):
    body = '{"id":9007199254740993,"note":"a,{\\"b\u202e","none":[]}'
    mq.admin.create_topic("json", queues=1)
    with mq.producer() as producer:
        producer.send("json", body.encode(), properties={"region": "eu"})
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.goto(f"{console.url}/#messages?by=offset&topic=json&queue=0&offset=0")
    assert page.locator("pre").text_content() == '{\n  "id": 9007199254740993,\n  "note": "a,{\\"b\\u202e",\n  "none": []\n}'
    click(page.locator("h2", has_text="Body"), "Copy")
    expect(page.get_by_text("Copied")).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == body
    expect(page.get_by_text("region", exact=True)).to_be_visible()
    expect(page.locator("details dt", has_text="UNIQ_KEY")).to_be_hidden()


def test_a_table_keeps_its_order_while_it_refreshes_and_hides_no_figure(page, console, mq):
    names = ["sorted-b", "sorted-" + "x" * 120, "sorted-a"]
    for name, count in zip(names, (10, 9, 2), strict=True):
        with_backlog(mq, name, consumed=(0,), stored=(count,))
    page.goto(f"{console.url}/#groups")
    page.get_by_label("Filter").fill("sorted")
    lags = page.locator("td[data-label=Lag]")
    expect(lags).to_have_text(["10", "9", "2"])
    for _ in "descending", "ascending":
        page.get_by_role("button", name=re.compile("^Lag")).click()
    mq.admin.reset_offset(names[0], names[0], to_ms=-1)
    expect(lags).to_have_text(["0", "2", "9"])
    for address in "groups", "topics", f"group?name={names[1]}", f"topic?name={names[1]}", f"messages?topic={names[1]}", "overview":
        page.goto(f"{console.url}/#{address}")
        expect(page.locator("tbody").first).to_be_visible()
        for width in 360, 800, 1130, 1400:
            page.set_viewport_size({"width": width, "height": 800})
            wide = "[document.documentElement, ...document.querySelectorAll('.scroll')].some((e) => e.scrollWidth > e.clientWidth + 1)"
            assert not page.evaluate(wide), (address, width)
