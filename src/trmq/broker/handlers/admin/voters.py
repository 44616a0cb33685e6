"""An operator's request to add or remove a voter."""

from __future__ import annotations

from trmq.broker.state import BrokerState
from trmq.errors import ConfigError, RemoteProtocolError
from trmq.remoting import Answer, Connection, Job
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.replica import ChangeVoters


def change(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    peers = command.header(ChangeVoters).peers

    async def work() -> bytes:
        try:
            if broker.failover is None or broker.failover.change_voters is None:
                raise ConfigError(f"{broker.config.broker_name} has no voters: that needs enableDLegerCommitLog=true")
            await broker.failover.change_voters(peers)
        except ConfigError as error:
            raise RemoteProtocolError(str(error), ResponseCode.INVALID_PARAMETER) from None
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(work)
