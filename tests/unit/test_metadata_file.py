"""The files of `mqadmin exportMetadata` as definitions."""

import json

import pytest

from trmq.cluster_ops.definitions.file import read_definitions
from trmq.cluster_ops.definitions.queue_sums import divided
from trmq.errors import ConfigError
from trmq.message import PAUSED, SENDS_STATE
from trmq.wire.bodies.route import TopicConfig

EMPTY = {"topics": {}, "groups": {}}
OF_CLUSTER = {"exportTime": 1}


def topics(name="orders", **fields):
    return {"topicConfigTable": {name: {"topicName": name, "readQueueNums": 5, "writeQueueNums": 5} | fields}}


def groups(name="billing", **fields):
    return {"subscriptionGroupTable": {name: {"groupName": name} | fields}}


@pytest.fixture
def read(tmp_path):
    def read(content, **options):
        (path := tmp_path / "metadata.json").write_text(json.dumps(content, indent="\t"))
        return read_definitions(path, **options)

    return read


def test_one_brokers_topics_are_no_sums_and_say_nothing_about_groups(read):
    file = read({"dataVersion": {"counter": 3}} | topics(readQueueNums=6, fieldOfALaterRelease=1))
    assert (list(file.sections), file.has_sums) == (["topics"], False)
    assert file.sections["topics"]["orders"].settings == {"queues": 5, "read_queues": 6}


def test_what_brokers_make_themselves_is_left_out(read):
    assert read(topics("%RETRY%billing") | groups("SCHEDULE_CONSUMER")).sections == EMPTY


def test_the_pause_of_a_drain_is_not_copied(read):
    assert read(topics(perm=4, attributes={SENDS_STATE: PAUSED})).sections["topics"]["orders"].settings == {"queues": 5}


@pytest.mark.parametrize(
    "content", [topics(perm="all"), topics(writeQueueNums=-1), topics("a b"), groups(groupRetryPolicy={"customizedRetryPolicy": 3})]
)
def test_a_mistake_gets_the_line_of_its_entry(read, content):
    with pytest.raises(ConfigError, match="line 3: "):
        read(content)


def test_a_file_in_both_formats_is_refused(read):
    with pytest.raises(ConfigError, match="topicConfigTable"):
        read(topics() | {"groups": {"billing": {}}})


def test_one_broker_group_does_not_get_the_queues_of_all(read):
    with pytest.raises(ConfigError, match="--broker"):
        read(OF_CLUSTER | topics())


def test_sums_are_divided_and_rounded_up(read):
    file = read(OF_CLUSTER | topics(writeQueueNums=1) | groups(retryQueueNums=2), whole_cluster=True)
    assert divided(file, {"a": EMPTY, "b": EMPTY}).sections == {
        "topics": {"orders": ({"queues": 1, "read_queues": 3}, None, {})},
        "groups": {"billing": ({"retry_queues": 1}, None, {})},
    }


def test_an_uneven_topic_that_has_the_sum_keeps_its_queues(read):
    a, b = ({"topics": {"orders": TopicConfig("orders", count, count)}} for count in (1, 4))
    orders = divided(read(OF_CLUSTER | topics(), whole_cluster=True), {"a": a, "b": b, "c": EMPTY}).sections["topics"]["orders"]
    assert orders.only_on == ["a", "b"]
    assert orders.per_broker == {"a": {"queues": 1, "read_queues": 1}, "b": {"queues": 4, "read_queues": 4}}
