"""`trmq cluster export`, `diff` and `apply`, on two broker groups."""

from __future__ import annotations

import json
import re
import signal

import pytest
import trio

import trmq
from process.server import Finished
from support.manual_pages import section
from trmq import cli
from trmq.client import internals
from trmq.client.admin.admin import Admin
from trmq.client.admin.retention import count_before
from trmq.client.admin.tables import BrokerTables
from trmq.client.core.instance import Instance
from trmq.client.core.name_servers import NameServers
from trmq.cluster_ops.definitions import masters
from trmq.cluster_ops.definitions.user_file import User
from trmq.cluster_ops.definitions.user_plan import merged
from trmq.errors import RequestTimeout
from trmq.message import PAUSED, PREPARED, SENDS_STATE
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.limits import PAUSED_UNTIL, UNTIL_RESUMED
from trmq.wire.retention import HOUR_MS

pytestmark = pytest.mark.slow
EXAMPLE, PLACED = re.findall(r"```jsonc\n(.*?)```", section("tasks/definitions.md") + section("reference/definitions.md"), re.DOTALL)
DIFFERENT = 4


@pytest.fixture
def cluster():
    with trmq.testing.cluster(groups=2, slaves=0, role="async_master") as running:
        yield running


@pytest.fixture
def mq(cluster):
    with trmq.sync.connect(cluster.namesrv) as client:
        yield client


@pytest.fixture
def command(capsys, tmp_path):
    def run(cluster, verb, content=None, *words, encoding="utf-8"):
        if content is not None:
            (file := tmp_path / "defs.json").write_bytes((content if isinstance(content, str) else json.dumps(content)).encode(encoding))
            words = (str(file), *words)
        return Finished(cli.run(["cluster", verb, *words, "-n", cluster.namesrv]), *capsys.readouterr())

    return run


@pytest.fixture
def run(cluster, command):
    return lambda *words, **options: command(cluster, *words, **options)


def test_the_manuals_file_is_applied_once(run, mq):
    steps = run("diff", EXAMPLE)
    assert (steps.code, "orders" in mq.admin.topics()) == (DIFFERENT, False)
    assert "b: topic orders: create with queues 16, message.type FIFO\n" in steps.out
    assert run("apply", EXAMPLE) == (0, steps.out.replace("would be ", ""), "")
    assert [len(mq.admin.route(topic).publish) for topic in ("orders", "mails")] == [32, 16]
    billing = mq.admin.group("billing")
    assert (billing["retryMaxTimes"], billing["groupRetryPolicy"]["customizedRetryPolicy"]["next"][2:]) == (5, [1000, 10_000, 60_000])
    assert run("apply", EXAMPLE.replace("\n", "\r\n"), encoding="utf-16") == (0, "0 changes made\n", "")
    assert run("diff", EXAMPLE, "--delete").code == 0
    assert run("apply", {"topics": {"mails": {"attributes": {"reserve.time": 0.5, "trmq.send.rate": 7}}}}).code == 0
    assert json.loads(run("export").out)["topics"]["mails"]["attributes"] == {"reserve.time": "0.5", "trmq.send.rate": "7"}


def test_an_export_rebuilds_topics_that_differ_between_broker_groups(cluster, run, command, mq):
    a, b = cluster.address("a-0"), cluster.address("b-0")
    mq.admin.create_topic("lonely", queues=2, broker=b)
    mq.admin.create_topic("uneven", queues=2, read_queues=3, perm=4, order=True, attributes={"message.type": "FIFO"}, broker=a)
    mq.admin.create_topic("uneven", queues=5, broker=b)
    for topic in "%DLQ%g", "%RETRY%g":
        mq.admin.create_topic(topic, queues=1)
    policy = {"type": "EXPONENTIAL", "exponentialRetryPolicy": {"initial": 7, "max": 9, "multiplier": 2}}
    mq.admin.create_group("g", groupRetryPolicy=policy, consumeTimeoutMinute=3, attributes={f"+{PAUSED_UNTIL}": str(UNTIL_RESUMED)})
    text = run("export").out
    on_a = {"queues": 2, "read_queues": 3, "perm": 4, "order": True, "attributes": {"message.type": "FIFO"}}
    assert json.loads(text) == {
        "topics": {"lonely": {"queues": 2, "only_on": ["b"]}, "uneven": on_a | {"per_broker": {"b": dict.fromkeys(on_a) | {"queues": 5}}}},
        "groups": {"g": {"retry_policy": policy, "timeout_minutes": 3}},
    }
    assert run("diff", text, "--delete") == (0, "0 changes would be made\n", "")
    with trmq.testing.cluster(groups=2, slaves=0, role="async_master") as other:
        assert command(other, "apply", text).code == 0
        assert command(other, "export").out == text


def test_an_omitted_setting_gets_its_default_but_queues_and_a_pause_stay(run, mq):
    run("apply", EXAMPLE)
    mq.admin.create_group("billing", attributes={f"+{PAUSED_UNTIL}": str(UNTIL_RESUMED)})
    done = run("apply", {"topics": {"orders": {}}, "groups": {"billing": {}}})
    changes = "a: group billing: retries 5 -> 16, retry_delays [1, 10, 60] -> []", "a: topic orders: message.type FIFO -> none"
    assert done.out.splitlines()[::2] == [*changes, "4 changes made"]
    assert json.loads(run("export").out)["topics"]["orders"] == {"queues": 16}
    assert mq.admin.group("billing")["attributes"] == {PAUSED_UNTIL: str(UNTIL_RESUMED)}


def test_only_a_flag_deletes_and_only_in_the_files_sections(run, mq):
    run("apply", EXAMPLE)
    fewer = {"topics": {"mails": {"only_on": ["a"]}}}
    done = run("apply", fewer)
    assert (done.out, "mails stays on b" in done.err, "without --delete: orders" in done.err) == ("0 changes made\n", True, True)
    assert (run("diff", fewer).code, run("diff", fewer, "--delete").code, "orders" in mq.admin.topics()) == (0, DIFFERENT, True)
    assert "leave --broker out" in run("apply", fewer, "--delete", "-b", "a").sentence
    assert run("apply", fewer, "--delete").out == "topic orders: delete with its messages\n1 change made\n"
    assert ("orders" in mq.admin.topics(), len(mq.admin.route("mails").publish), "billing" in mq.admin.groups()) == (False, 16, True)
    run("apply", {"groups": {}}, "--delete")
    assert ("billing" in mq.admin.groups(), "TOOLS_CONSUMER" in mq.admin.groups()) == (False, True)


@pytest.mark.parametrize("refused", [None, RequestCode.DELETE_TOPIC_IN_BROKER_LIST, RequestCode.DELETE_SUBSCRIPTION_GROUP_LIST])
def test_many_deletions_share_requests_unless_a_master_refuses_the_list(run, mq, monkeypatch, refused):
    kept = {"topics": {"t1x": {}}, "groups": {"g1x": {}}}
    many = {"topics": {f"t{number}": {} for number in range(25)}, "groups": {f"g{number}": {} for number in range(25)}}
    run("apply", {section: kept[section] | many[section] for section in kept})
    for topic in "%RETRY%g1", "%DLQ%g24", "%DLQ%g1x":
        mq.admin.create_topic(topic, queues=1)
    asked, ask = [], Instance.ask

    async def refuse_at_the_second_master(self, address, code, *args, **more):
        asked.append(code)
        if code == refused and asked.count(code) % 2 == 0:
            raise trmq.RemoteRefused(ResponseCode.NO_PERMISSION, "no permission")
        return await ask(self, address, code, *args, **more)

    monkeypatch.setattr(Instance, "ask", refuse_at_the_second_master)
    monkeypatch.setattr("trmq.cluster_ops.definitions.plan.LISTED_MAX", 20)
    assert run("apply", kept, "--delete").out.endswith("50 changes made\n")
    assert run("diff", kept, "--delete").out == "0 changes would be made\n"
    assert {topic for topic in mq.admin.topics() if re.search(r"^t\d|%g\d", topic)} == {"t1x", "%DLQ%g1x"}
    assert bool({RequestCode.DELETE_TOPIC_IN_BROKER, RequestCode.DELETE_SUBSCRIPTIONGROUP} & set(asked)) == (refused is not None)


def _many_groups(run, mq):
    run("apply", {"groups": {f"g{number}": {} for number in range(40)}})
    for number in range(40):
        mq.admin.create_topic(f"%DLQ%g{number}", queues=1)


def test_a_repeat_finishes_many_deletions_that_an_error_has_ended(run, mq, monkeypatch):
    _many_groups(run, mq)
    ask = Instance.ask

    async def lose_the_answer(self, address, code, *args, **more):
        answer = await ask(self, address, code, *args, **more)
        if code == RequestCode.DELETE_SUBSCRIPTION_GROUP_LIST and address == last_master:
            raise RequestTimeout("no answer")
        return answer

    last_master = max(mq.admin.cluster(), key=lambda broker: broker.broker_name).address
    with monkeypatch.context() as patch:
        patch.setattr(Instance, "ask", lose_the_answer)
        assert run("apply", {"groups": {}}, "--delete").code != 0
    assert run("apply", {"groups": {}}, "--delete").code == 0
    assert not [topic for topic in mq.admin.topics() if "%g" in topic]


def test_a_silent_name_server_leaves_no_deleted_route_at_the_others(run, mq, monkeypatch):
    _many_groups(run, mq)
    ask_all = NameServers.ask_all

    async def one_is_silent(self, code, *args, **more):
        answers = await ask_all(self, code, *args, **more)
        if code == RequestCode.DELETE_TOPIC_IN_NAMESRV:
            removed.add(args[0]["topic"])
            raise RequestTimeout("no answer from the second name server")
        return answers

    removed = set()
    monkeypatch.setattr(NameServers, "ask_all", one_is_silent)
    assert run("apply", {"groups": {}}, "--delete").code == 0
    assert removed >= {f"%DLQ%g{number}" for number in range(40)}


def test_the_retries_of_pops_do_not_make_a_master_refuse_the_list(run, mq, monkeypatch):
    _many_groups(run, mq)
    topics = Admin.topics

    async def with_a_route_for_pops(self):
        return [*await topics(self), "%RETRY%g7+T"]

    monkeypatch.setattr(Admin, "topics", with_a_route_for_pops)
    monkeypatch.setattr(Admin, "delete_group", None)
    assert run("apply", {"groups": {}}, "--delete").out.endswith("40 changes made\n")


def test_only_a_flag_hides_messages(run, mq):
    run("apply", EXAMPLE)
    with mq.producer(timeout=60) as producer:
        producer.send("mails", b"hello", queue=mq.admin.route("mails").publish[-3])  # queue 5 of b
    fewer = {"topics": {"new": {}, "mails": {"queues": 2}}}
    assert "b: topic mails: queues 8 -> 2; this hides 1 message from consumers" in run("diff", fewer).out
    assert "8 queues on b, and with 2 queues, consumers would not see 1 of its messages" in run("apply", fewer).sentence
    assert "new" not in mq.admin.topics()
    assert run("apply", {"topics": {"mails": {"queues": 2, "read_queues": 6}}}).code == 0
    assert "lose their order" in run("diff", EXAMPLE.replace("16", "17")).out
    assert run("apply", fewer, "--shrink").code == 0
    assert len(mq.admin.topic_stats("mails")) == 4


def test_a_closed_broker_group_gets_the_topics_and_stays_closed(cluster, run, mq):
    mq.admin.update_broker_config(cluster.address("b-0"), {"brokerPermission": "4"})
    assert run("apply", PLACED).out.endswith("2 changes made\n")
    assert [queue.broker_name for queue in mq.admin.route("audit").publish] == ["a"] * 4
    assert json.loads(run("export").out)["topics"] == {"audit": {"queues": 4, "per_broker": {"b": {"queues": 8}}}}
    assert run("diff", PLACED).code == 0


def test_a_topic_that_add_or_drain_keeps_read_only_is_not_opened(cluster, run, mq):
    a, b = cluster.address("a-0"), cluster.address("b-0")
    mq.admin.create_topic("added", queues=1, broker=a)
    mq.admin.create_topic("added", queues=1, perm=4, broker=b, attributes={SENDS_STATE: PREPARED})
    mq.admin.create_topic("paused", queues=1, perm=4, attributes={SENDS_STATE: PAUSED})
    mq.admin.create_topic("closed", queues=1, perm=4)
    done = run("apply", {"topics": {"added": {"queues": 2}, "paused": {}, "closed": {}}})
    assert (done.err.count("stays read-only"), done.out.count("closed: perm 4 -> 6"), done.out.count("perm")) == (3, 2, 2)
    assert json.loads(run("export").out)["topics"] == {"added": {"queues": 2}, "closed": {"queues": 1}, "paused": {"queues": 1}}


def test_a_stopped_group_gets_an_offset_where_its_topic_is_new(run, mq):
    run("apply", {"topics": {"T": {"queues": 1, "only_on": ["a"]}}, "groups": {"g": {}}})
    with mq.producer(timeout=60) as producer, mq.consumer("T", group="g", from_where="first") as consumer:
        producer.send("T", b"one")
        next(consumer).ack()
    run("apply", {"topics": {"T": {"queues": 1}}})
    assert [one.queue.broker_name for one in mq.admin.progress("g") if one.queue.topic == "T"] == ["a", "b"]


def test_many_topics_are_written_with_few_requests(run, mq, monkeypatch):
    """A broker saves its whole table for each request."""
    codes, ask = [], BrokerTables._ask

    async def noted(self, code, *arguments):
        codes.append(code)
        return await ask(self, code, *arguments)

    monkeypatch.setattr(BrokerTables, "_ask", noted)
    monkeypatch.setattr("trmq.client.admin.tables.LIST_BYTES", 10_000)
    for settings in {"queues": 2, "order": True, "attributes": {"trmq.send.rate": 7}}, {"queues": 3, "perm": 4}:
        codes.clear()
        file = {"topics": {f"T{number}": settings for number in range(150)}}
        assert run("apply", file).out.endswith("300 changes made\n")
        assert run("diff", file).code == 0
        assert 2 < codes.count(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST) < 10
        assert codes.count(RequestCode.UPDATE_AND_CREATE_TOPIC) < 25
    assert len(mq.admin.route("T149").subscribe) == 6


@pytest.mark.parametrize("end", ["interruption", "error"])
def test_topics_of_an_unfinished_list_are_printed_and_get_the_offsets_of_stopped_groups(run, mq, monkeypatch, end):
    names = [f"T{number}" for number in range(60)]
    run("apply", {"topics": {name: {"queues": 1, "only_on": ["a"]} for name in names}, "groups": {"g": {}}})
    with mq.producer(timeout=60) as producer, mq.consumer("T25", group="g", from_where="first") as consumer:
        producer.send("T25", b"one")
        next(consumer).ack()
    write_list = BrokerTables._write_list

    async def lose_answer(self, topics):
        await write_list(self, topics)
        if end == "error":
            raise RequestTimeout("no answer")
        signal.raise_signal(signal.SIGINT)
        await trio.sleep_forever()

    monkeypatch.setattr(BrokerTables, "_write_list", lose_answer)
    monkeypatch.setattr("trmq.client.admin.tables.LIST_BYTES", 3_000)
    done = run("apply", {"topics": {name: {"queues": 1} for name in names}})
    made = [name for name in names if len(mq.admin.route(name).publish) == 2]
    assert done.code != 0
    assert 25 < len(made) < len(names)
    assert done.out.splitlines() == [f"b: topic {name}: create with queues 1" for name in made]
    assert [one.queue.broker_name for one in mq.admin.progress("g") if one.queue.topic == "T25"] == ["a", "b"]


def test_nothing_changes_while_a_broker_group_is_down(cluster, run, mq):
    cluster.kill("b-0")
    done = run("apply", EXAMPLE)
    assert (done.code, "orders" in mq.admin.topics()) == (3, False)
    assert "nothing was changed: broker group b has no master now" in run("apply", EXAMPLE).sentence
    assert run("apply", PLACED, "-b", "a").out.endswith("1 change made\n")


MISTAKES = {
    '"T": {"queus": 3}': "'queus' is not a field of topics.T; did you mean queues?",
    '"T": {"queues": "3"}': "topics.T.queues: expected a whole number, got '3'",
    '"T": {"queues": true}': "expected a whole number, got true",
    '"T": {"queues": 70000}': "topic T: queues is 70000: give a number from 0 to 65535",
    '"T": 8': "topics.T: expected an object, got 8",
    '"first": {}': "'first' is given twice, first in line 2",
    '"a.b": {}': "contains illegal characters",
    '"%DLQ%g": {}': "the brokers create and manage the topic %DLQ%g",
    '"DefaultCluster": {}': "the brokers create and manage the topic DefaultCluster",
    '"T": {"only_on": ["c"]}': "there is no broker group 'c', only a, b",
    '"T": {"only_on": ["a"], "per_broker": {"b": {}}}': "'b' is not in only_on",
    '"T": {"per_broker": {"b": {"attributes": {"message.type": "fifo"}}}}': "message.type=fifo is not supported",
    '"T": {"attributes": {"+message.type": "FIFO"}}': "without + or -",
    '"T": {"attributes": {"trmq.state.x": 1}}': "describes the state of one broker group",
    '"old": {"attributes": {"cleanup.policy": "COMPACTION"}}': "old has cleanup.policy=DELETE, which cannot change",
    "'T': {}": "is not JSON: use plain double quotes",
    "# T": "is not JSON: begin a comment with //",
    '}, "groups": {"g": {"retry_delays": [1, -1]}': "group g: give retry_delays in seconds",
    '}, "groups": {"g": {"retry_delays": [], "retry_policy": {}}': "has both retry_delays and retry_policy",
    '}, "groups": {"g": {"retry_delays": ' + str([1] * 5000) + "}": "group g: its retry delays and attributes may have 16,384 bytes",
    '}, "groups": {"TOOLS_CONSUMER": {}': "the brokers create and manage the group",
    '}, "users": {"u": {"policies": [{"resource": "*"}]}': "users.u.policies.0.actions is missing",
    '}, "group": {': "did you mean groups?",
}


def test_a_mistake_gets_its_line_and_prevents_every_change(run, mq):
    mq.admin.create_topic("old")
    before = run("export").out
    for last, said in MISTAKES.items():
        done = run("apply", '{"topics": { /* "a": 1,\n */ "first": {"attributes": {}},  // [\n' + last + "\n}}")
        assert (done.code, "defs.json line 3" in done.sentence, said in done.sentence) == (2, True, True), done.err
    assert run("export").out == before


def test_users_are_part_of_the_file(command, monkeypatch, tmp_path):
    monkeypatch.setenv("TRMQ_ACCESS_KEY", "root")
    monkeypatch.setenv("TRMQ_SECRET_KEY", "secret")
    keys = {"authenticationEnabled": True, "innerClientAuthenticationCredentials": '{"accessKey":"root","secretKey":"secret"}'}
    wanted = {"topics": {"T": {}}, "users": {"shop": {"send_rate": 50, "policies": [{"resource": "Topic:T", "actions": ["Pub"]}]}}}
    (passwords := tmp_path / "passwords.json").write_text('{"shop": "s3//cret,]"}')
    with trmq.testing.broker(**keys) as broker:
        assert "shop: create" in command(broker, "diff", wanted).out
        assert "a new user needs a password" in command(broker, "apply", wanted).sentence
        assert command(broker, "apply", wanted, "--passwords", str(passwords)).out.endswith("4 changes made\n")
        text = command(broker, "export").out
        assert (json.loads(text)["users"]["shop"]["send_rate"], command(broker, "diff", text).code) == (50, 0)
        with trmq.sync.connect(broker.namesrv, credentials=trmq.Credentials("shop", "s3//cret,]")) as shop:
            assert len(shop.admin.topic_stats("T")) == 8


def test_a_user_from_the_brokers_configuration_prevents_every_change(command, monkeypatch):
    monkeypatch.setenv("TRMQ_ACCESS_KEY", "root")
    monkeypatch.setenv("TRMQ_SECRET_KEY", "secret")
    keys = {"authenticationEnabled": True, "innerClientAuthenticationCredentials": '{"accessKey":"root","secretKey":"secret"}'}
    with trmq.testing.broker(**keys) as broker:
        done = command(broker, "apply", {"topics": {"T": {}}, "users": {"root": {"super": True, "send_rate": 5}}})
        assert (done.code, "the user root is set in the broker's configuration" in done.sentence) == (2, True)
        assert json.loads(command(broker, "export").out)["topics"] == {}


def test_an_export_takes_a_users_rate_from_the_broker_groups_that_have_one():
    free, limited = {"u": User("u")}, {"u": User("u", send_rate=5)}
    assert merged({"apache": free, "trmq": limited, "apache-2": free}) == limited
    for other in User("u", send_rate=6), User("u", is_super=True):
        with pytest.raises(trmq.ConfigError, match="disagree about the user u"):
            merged({"a": limited, "b": {"u": other}})


def test_an_earlier_release_gets_the_topic_without_the_attributes_that_it_lacks(run, monkeypatch):
    monkeypatch.setattr(masters, "release", lambda runtime: "trmq 0.1.0")
    done = run("apply", {"topics": {"T": {"queues": 1, "attributes": {"trmq.send.rate": 7}}}})
    assert "a runs trmq 0.1.0, so its topics do not get trmq.send.rate" in done.err
    assert json.loads(run("export").out)["topics"] == {"T": {"queues": 1}}


def test_a_further_broker_group_of_an_ordered_topic_gets_the_warning(run):
    first = {"queues": 1, "only_on": ["a"]}
    fifo = {"attributes": {"message.type": "FIFO"}}
    assert "order" not in run("apply", {"topics": {"F": first | fifo, "T": first}}).out
    lines = run("diff", {"topics": {"F": fifo, "T": {}}}).out.splitlines()
    assert ["lose their order" in line for line in lines[:2]] == [True, False]


def test_only_a_flag_makes_queues_that_take_messages_and_are_not_read(run, mq):
    def wanted(queues, **more):
        return {"topics": {"T": {"queues": queues, "read_queues": 2, **more}}}

    assert "would accept messages in 4 queues on a, and consumers would read only 2" in run("apply", wanted(4)).sentence
    assert "T" not in mq.admin.topics()
    assert run("apply", wanted(4), "--shrink").code == 0
    assert run("apply", wanted(4, sys_flag=1)).code == 0
    assert "would read only 2" in run("apply", wanted(5)).sentence


@pytest.mark.parametrize(
    ("present", "wanted", "hides"),
    [
        ({}, {"reserve.time": "1"}, True),
        ({"reserve.time": "1", "reserve.until.read": "g"}, {"reserve.time": "1"}, True),
        ({"reserve.time": "1000"}, {}, True),
        ({"reserve.time": "1000"}, {"reserve.time": "500"}, False),
        ({}, {"reserve.until.read": "g"}, False),
    ],
)
def test_only_a_flag_gives_up_messages_by_a_stricter_retention(run, mq, monkeypatch, present, wanted, hides):
    run("apply", {"topics": {"T": {"queues": 1, "attributes": present}}})
    with mq.producer(timeout=60) as producer:
        producer.send("T", b"old")
    monkeypatch.setattr(internals, "count_before", lambda instance, queues, ms, at: count_before(instance, queues, ms + 100 * HOUR_MS, at))
    file = {"topics": {"T": {"attributes": wanted}}}  # the message counts as 100 hours old
    assert ("this discards 1 message older than" in run("diff", file).out, run("apply", file).code) == (hides, 2 if hides else 0)
    assert json.loads(run("export").out)["topics"]["T"].get("attributes", {}) == (present if hides else wanted)
    assert run("apply", file, "--shrink").code == 0
