"""Gets the text of table files from another broker of the group, for a broker whose store is not open yet.

It uses the requests with which a slave copies its master's tables, so the source may be a master or a slave, and also Apache's broker.
The last resort is a member that waits at its own start.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from trmq.broker.base.turns import finished
from trmq.broker.features.delay import service as delay
from trmq.broker.features.pop import modes
from trmq.broker.membership.copies.table_source import TABLE_S
from trmq.broker.membership.joining.joining import client_address
from trmq.broker.services.access import users
from trmq.broker.services.cluster.cluster_lookup import ASK_S, broker_config, member_addresses, runtime_of
from trmq.broker.services.cluster.replication import TABLES_BELOW
from trmq.broker.tables import deletion, groups, mappings, offsets, topics
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError, TrmqError
from trmq.log.base.deleted_topics import DeletedTopicsFile
from trmq.remoting import RemotingClient
from trmq.wire.bodies import decode_table, encode_in_steps
from trmq.wire.bodies.route import WITH_DELETED, TopicConfigSerializeWrapper, TopicsAndDeleted
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request
from trmq.wire.command import Command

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
LOG_END = "commitLogMaxOffset"
LACKS = "it is Apache's broker or an earlier release, and has no such metadata file"


class Source(NamedTuple):
    """A broker that can supply tables. They have each change that the log records below `tables_below`. The greater source is better."""

    is_running: bool
    """False if it waits at its own start, and gives its files as they are."""
    is_master: bool
    log_end: int
    tables_below: int
    address: str


async def find_sources(
    client: RemotingClient, config: BrokerConfig, known: Sequence[str], own: str, *, is_new_slave: bool = False
) -> list[Source]:
    """The other brokers of the group that have its tables, the best first.

    `known` has addresses besides those at the name servers. `own` is this broker's address. A slave that has never joined also
    takes the tables of a master that has never had a slave.
    """
    configured = [client_address(config.ha_master_address)] if config.ha_master_address else []
    sources = []
    for address in dict.fromkeys((*await member_addresses(client, config), *known, *configured)):
        if address != own and (source := await _as_source(client, config, address, is_new_slave=is_new_slave)) is not None:
            sources.append(source)
    return sorted(sources, reverse=True)


async def _as_source(client: RemotingClient, config: BrokerConfig, address: str, *, is_new_slave: bool) -> Source | None:
    """Describe the broker at an address. None unless it belongs to this group, and has the group's tables."""
    runtime = await runtime_of(client, address)
    if not runtime:
        with suppress(TrmqError, OSError):
            answer = await _ask_for_file(client, config, address, "", ASK_S)
            return Source(is_running=False, is_master=False, log_end=0, tables_below=int(answer.ext[TABLES_BELOW]), address=address)
        return None
    described = await broker_config(client, address)
    if (described.get("brokerClusterName"), described.get("brokerName")) != (config.broker_cluster_name, config.broker_name):
        return None
    end = runtime.get(LOG_END, "")
    if not end.isdecimal():
        return None
    is_master = described.get("brokerId") == "0"
    # Apache's brokers and earlier releases name no offset. Their masters have all changes, and their empty slaves have no tables yet.
    below = runtime.get(TABLES_BELOW, end if is_master else "0" if int(end) else "")
    if is_new_slave and is_master and not below:
        below = end
    if not below.isdecimal():
        return None
    return Source(is_running=True, is_master=is_master, log_end=int(end), tables_below=int(below), address=address)


async def fetch_files(client: RemotingClient, config: BrokerConfig, source: Source, paths: Collection[str]) -> dict[str, bytes]:
    """The text for each of these files. Raises `TrmqError` if the source does not supply one of them.

    A source that waits gives an empty text for a file that it does not have, and adds the file of changes to the topics.
    """
    if not source.is_running:
        names = [*paths, topics.CHANGES_PATH] if topics.PATH in paths else paths
        return {path: bytes((await _ask_for_file(client, config, source.address, path, TABLE_S)).body) for path in names}
    texts = {}
    if any(path in WITH_TOPICS for path in paths):
        body = await _ask(client, source, RequestCode.GET_ALL_TOPIC_CONFIG, {WITH_DELETED: "true"})
        found = await finished(decode_table(body, TopicsAndDeleted))
        if deletion.PATH in paths and not found.notes_removals and not source.is_master:
            raise RemoteProtocolError(LACKS)
        texts = await _files_of_topics(found)
    for path in paths:
        if path not in texts:
            code, fields = REQUESTS.get(path, (RequestCode.TRMQ_GET_TABLE, {"path": path}))
            texts[path] = await _ask(client, source, code, fields)
    return {path: texts[path] for path in paths}


async def present_log_end(client: RemotingClient, source: Source) -> int | None:
    """Where the source's log ends now. The tables that it has supplied count no later message. None if it does not say."""
    end = (await runtime_of(client, source.address)).get(LOG_END, "")
    return int(end) if source.is_running and end.isdecimal() else None


async def _files_of_topics(found: TopicsAndDeleted) -> dict[str, bytes]:
    table = TopicConfigSerializeWrapper(data_version=found.data_version, topic_config_table=found.topic_config_table)
    static = mappings.MappingFile(found.data_version, found.topic_queue_mapping_detail_map)
    return {
        topics.PATH: await finished(encode_in_steps(table)),
        mappings.PATH: await finished(encode_in_steps(static, quoted_keys=True)),
        deletion.PATH: msgspec.json.encode(DeletedTopicsFile(found.deleted_topics)),
    }


async def _ask(client: RemotingClient, source: Source, code: RequestCode, fields: dict[str, str]) -> bytes:
    """The body of a running broker's answer. If the master cannot have a table, the group's is empty. A slave proves no such thing."""
    answer = await client.request(source.address, code, fields, timeout=TABLE_S)
    if answer.code == ResponseCode.QUERY_NOT_FOUND or is_unknown_request(answer.code, answer.remark):
        if not source.is_master:
            raise RemoteProtocolError(LACKS)
        return b"{}"
    if answer.code != ResponseCode.SUCCESS:
        raise RemoteProtocolError(f"it refused request {code}: {answer.remark} (code {answer.code})")
    return bytes(answer.body)


async def _ask_for_file(client: RemotingClient, config: BrokerConfig, address: str, path: str, timeout_s: float) -> Command:
    """Ask a broker that waits at its start for a file (`serving.server.waiting_tables`). Raises `TrmqError`."""
    fields = {"clusterName": config.broker_cluster_name, "brokerName": config.broker_name, "path": path}
    answer = await client.request(address, RequestCode.TRMQ_GET_TABLE, fields, timeout=timeout_s)
    if answer.code != ResponseCode.SUCCESS or not answer.ext.get(TABLES_BELOW, "").isdecimal():
        raise RemoteProtocolError(
            answer.remark or "the asked broker did not send the file, perhaps because it has finished its start meanwhile"
        )
    return answer
