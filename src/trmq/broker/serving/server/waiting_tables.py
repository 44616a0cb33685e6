"""Gives another member the file of a table, from a store that is not open yet.

The request is TRMQ_GET_TABLE with `clusterName`, `brokerName` and `path`. The answer has the file's text, or no body if the store has no
such file. Its field `TABLES_BELOW` is the log offset below which the file has each change. A request without a path gets only that field.
"""

from __future__ import annotations

from trmq.broker.services.cluster.replication import TABLES_BELOW
from trmq.broker.state.process import BrokerProcess
from trmq.broker.tables.inspection import Inspection
from trmq.common.store_layout import TABLES_POSITION, Mend
from trmq.config import updates
from trmq.errors import RemoteProtocolError, StoreMismatch
from trmq.log.base.inventory import SMALL_FILES, State, state_of
from trmq.runtime.durable_file import read_file
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response

SHARED = {path for path, part in SMALL_FILES.items() if part.mend is Mend.FROM_MEMBER} | {updates.PATH}
"""The files that a member may ask for."""


def table_file(broker: BrokerProcess, command: Command) -> bytes:
    """Answer a request for a table's file. Raises `RemoteProtocolError` unless the group's table is sound here."""
    config = broker.config
    if (command.ext.get("clusterName"), command.ext.get("brokerName")) != (config.broker_cluster_name, config.broker_name):
        remark = f"only a broker of broker group {config.broker_name} in cluster {config.broker_cluster_name} may read its metadata"
        raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)
    found = Inspection(broker.host.disk, config)
    if not found.group.slaves or found.group.awaits_tables:
        raise RemoteProtocolError("the asked broker has never had the broker group's metadata", ResponseCode.SERVICE_NOT_AVAILABLE)
    path = command.ext.get("path", "")
    text = _sound_text(found, path) if path else b""
    return encode_response(command, ResponseCode.SUCCESS, {TABLES_BELOW: str(tables_below(broker))}, body=text)


def _sound_text(found: Inspection, path: str) -> bytes:
    if path not in SHARED:
        raise RemoteProtocolError("this broker has no such metadata file", ResponseCode.QUERY_NOT_FOUND)
    if found.is_damaged(path):
        raise RemoteProtocolError(f"the asked broker's own {path} is damaged", ResponseCode.SERVICE_NOT_AVAILABLE)
    try:
        return found.sound_text(path) or b""
    except StoreMismatch:
        raise RemoteProtocolError(f"the asked broker cannot read its own {path}", ResponseCode.SERVICE_NOT_AVAILABLE) from None


def tables_below(broker: BrokerProcess) -> int:
    """The log offset below which all files have each change. 0 if that is unknown."""
    content = read_file(broker.host.disk, TABLES_POSITION)
    position = int(content) if content is not None and state_of(content) is State.SOUND else 0
    return min([position, *broker.inventory.listed.replay_from.values()])
