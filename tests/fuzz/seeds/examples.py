"""Makes a plausible value of any header or body from its type. So a new field gets into the seeds by itself."""

from __future__ import annotations

from typing import Any

from msgspec import inspect

from fuzz.steps import Json, Request

USUAL: dict[str, Any] = {
    **dict.fromkeys(("topic", "topic_name", "topic_list", "origin_topic", "denied"), "T"),
    **dict.fromkeys(("consumer_group", "group", "group_name", "src_group", "compare_group", "group_name_list"), "g"),
    **dict.fromkeys(("broker_name", "bname"), "a"),
    **dict.fromkeys(("cluster", "cluster_name"), "C"),
    **dict.fromkeys(("broker_addr", "broker_address", "ha_server_addr", "trmq_address"), "10.7.0.5:10911"),
    **dict.fromkeys(("subscription", "sub_string", "exp"), "*"),
    **dict.fromkeys(("expression_type", "exp_type"), "TAG"),
    **dict.fromkeys(("max_msg_nums", "max_msg_num", "max_num", "count", "limit", "max_count", "max_topic_num", "max_group_num"), 4),
    **dict.fromkeys(("read_queue_nums", "write_queue_nums", "default_topic_queue_nums", "retry_queue_nums", "total_queues"), 1),
    **dict.fromkeys(("invisible_time", "alive_ms", "max_msg_bytes", "heartbeat_timeout_millis", "heartbeat_timeout_mills"), 2000),
    **dict.fromkeys(("end_timestamp", "end_ms"), "${soon}"),
    **dict.fromkeys(("born_time", "born_timestamp", "invoke_time"), "${now}"),
    "producer_group": "p",
    "parent_topic": "L",
    "default_topic": "TBW102",
    "client_id": "c",
    "key": "k",
    "perm": 6,
    "topic_filter_type": "SINGLE_TAG",
    "properties": "TAGS\1a\2KEYS\1k\2",
    "attributes": "",
    "consume_type": "CONSUME_PASSIVELY",
    "message_model": "CLUSTERING",
    "consume_from_where": "CONSUME_FROM_FIRST_OFFSET",
    "strategy_name": "AVG",
    "mode": "POP",
    "broker_role": "ASYNC_MASTER",
    "username": "app",
    "subject": "User:app",
    "stats_name": "TOPIC_PUT_NUMS",
    "stats_key": "T",
    "segment_size": 1 << 20,
}
"""By the name of the attribute. The names of topics and groups are those of `deployments/base.py`."""


def example(kind: Any, *, whole: bool = True) -> Any:
    """A value of this type, as plain maps and lists. Unless `whole`, it has only the required members."""
    return _example(inspect.type_info(kind), "", whole)


def _example(kind: inspect.Type, name: str, whole: bool) -> Any:
    match kind:
        case inspect.StructType():
            fields = [field for field in kind.fields if whole or field.required]
            tag = {kind.tag_field: kind.tag} if kind.tag_field else {}
            return tag | {field.encode_name: _example(field.type, field.name, whole) for field in fields}
        case inspect.NamedTupleType():
            return [_example(field.type, field.name, whole) for field in kind.fields]
        case inspect.TupleType():
            return [_example(item, name, whole) for item in kind.item_types]
        case inspect.UnionType():
            return _example(kind.types[0], name, whole)
        case inspect.CollectionType():
            return [_example(kind.item_type, name, whole)]
        case inspect.DictType() if name == "attributes":
            return {}
        case inspect.DictType():
            return {_example(kind.key_type, "topic", whole): _example(kind.value_type, "", whole)}
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.BoolType():
            return name.endswith("enable")
        case inspect.IntType() | inspect.FloatType():
            return 0 if name == "topic" else USUAL.get(name, 0)
        case inspect.BytesType():
            return b"\1"
    return USUAL.get(name, "x")


def request(code: int, header: type | None = None, body: Any = b"", *, whole: bool = False, **fields: Any) -> Request:
    """A request with the example of its `header`, changed by `fields`. A `body` that is a type stands for its example."""
    values = (example(header, whole=whole) if header else {}) | fields
    texts = {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in values.items()}
    return Request(int(code), texts, Json(example(body)) if isinstance(body, type) else body)


def both_sizes(code: int, header: type | None = None, body: Any = b"") -> list[Request]:
    """The request with only its required fields, and with all of them if there are more."""
    small = request(code, header, body)
    large = request(code, header, body, whole=True)
    return [small] if small == large else [small, large]
