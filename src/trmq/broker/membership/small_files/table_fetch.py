"""Gets the text of table files from another broker of the group, for a broker whose store is not open yet.

It uses the requests with which a slave copies its master's tables, so the source may be a master or a slave, and also Apache's broker.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec

from trmq.broker.base.turns import finished
from trmq.broker.features.delay import service as delay
from trmq.broker.features.pop import modes
from trmq.broker.membership.copies.table_source import TABLE_S
from trmq.broker.membership.joining.joining import client_address
from trmq.broker.services.access import users
from trmq.broker.services.cluster.cluster_lookup import broker_config, member_runtimes, runtime_of
from trmq.broker.services.cluster.replication import TABLES_BELOW
from trmq.broker.tables import deletion, groups, mappings, offsets, topics
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.log.base.deleted_topics import DeletedTopicsFile
from trmq.remoting import RemotingClient
from trmq.wire.bodies import decode_table, encode_in_steps
from trmq.wire.bodies.route import WITH_DELETED, TopicConfigSerializeWrapper, TopicsAndDeleted
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request

REQUESTS: dict[str, tuple[RequestCode, dict[str, str]]] = {
    groups.PATH: (RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, {}),
    offsets.PATH: (RequestCode.GET_ALL_CONSUMER_OFFSET, {offsets.WITH_RESETS: "true"}),
    delay.PATH: (RequestCode.GET_ALL_DELAY_OFFSET, {}),
    modes.PATH: (RequestCode.GET_ALL_MESSAGE_REQUEST_MODE, {}),
    users.PATH: (RequestCode.TRMQ_GET_USERS, {}),
}
"""The requests whose answers have the form of the file. Further tables of trmq come with TRMQ_GET_TABLE."""
WITH_TOPICS = (topics.PATH, mappings.PATH, deletion.PATH)
"""The files that are made from the answer to GET_ALL_TOPIC_CONFIG."""


class Source(NamedTuple):
    """A broker that can supply tables. They have each change that the log records below `tables_below`. The greater source is better."""

    is_master: bool
    log_end: int
    tables_below: int
    address: str


async def find_sources(client: RemotingClient, config: BrokerConfig, known: Sequence[str]) -> list[Source]:
    """The running brokers of the group that have its tables, the best first. `known` has addresses besides those at the name servers."""
    runtimes = await member_runtimes(client, config)
    configured = [client_address(config.ha_master_address)] if config.ha_master_address else []
    for address in (*known, *configured):
        if address not in runtimes:
            runtimes[address] = await runtime_of(client, address)
    sources = []
    for address, runtime in runtimes.items():
        described = await broker_config(client, address) if runtime else {}
        end = runtime.get("commitLogMaxOffset", "")
        if described.get("brokerName") != config.broker_name or not end.isdecimal():
            continue
        is_master = described.get("brokerId") == "0"
        # Apache's brokers and earlier releases name no offset. Their masters have all changes, and their empty slaves have no tables yet.
        below = runtime.get(TABLES_BELOW, end if is_master else "0" if int(end) else "")
        if below.isdecimal():
            sources.append(Source(is_master, int(end), int(below), address))
    return sorted(sources, reverse=True)


async def fetch_files(client: RemotingClient, address: str, paths: Collection[str]) -> dict[str, bytes]:
    """The text for each of these files, from the broker at `address`. Raises `TrmqError`."""
    texts = {}
    if any(path in WITH_TOPICS for path in paths):
        body = await _ask(client, address, RequestCode.GET_ALL_TOPIC_CONFIG, {WITH_DELETED: "true"})
        texts = await _files_of_topics(await finished(decode_table(body, TopicsAndDeleted)))
    for path in paths:
        if path not in texts:
            code, fields = REQUESTS.get(path, (RequestCode.TRMQ_GET_TABLE, {"path": path}))
            texts[path] = await _ask(client, address, code, fields)
    return {path: texts[path] for path in paths}


async def _files_of_topics(found: TopicsAndDeleted) -> dict[str, bytes]:
    table = TopicConfigSerializeWrapper(data_version=found.data_version, topic_config_table=found.topic_config_table)
    static = mappings.MappingFile(found.data_version, found.topic_queue_mapping_detail_map)
    return {
        topics.PATH: await finished(encode_in_steps(table)),
        mappings.PATH: await finished(encode_in_steps(static, quoted_keys=True)),
        deletion.PATH: msgspec.json.encode(DeletedTopicsFile(found.deleted_topics)),
    }


async def _ask(client: RemotingClient, address: str, code: RequestCode, fields: dict[str, str]) -> bytes:
    """The body of the answer. A table that the broker does not know is empty, as a slave of that broker would leave it."""
    answer = await client.request(address, code, fields, timeout=TABLE_S)
    if answer.code == ResponseCode.QUERY_NOT_FOUND or is_unknown_request(answer.code, answer.remark):
        return b"{}"
    if answer.code != ResponseCode.SUCCESS:
        raise RemoteProtocolError(f"request {code}: {answer.remark} (code {answer.code})")
    return bytes(answer.body)
