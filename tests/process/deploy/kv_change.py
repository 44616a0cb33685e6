"""`kv_change.py ADDRESS` changes the KV configuration of a name server as the user of the environment. A refusal gives exit code 1."""

from __future__ import annotations

import sys

import trio

from trmq.client.core.calls import call
from trmq.errors import RemoteRefused
from trmq.real_host import RealHost
from trmq.real_host.environment import environment_credentials
from trmq.remoting import RemotingClient, parse_address
from trmq.wire.codes import RequestCode

TIMEOUT_S = 60


async def change(address: str) -> str | None:
    """Returns the refusal, if there is one."""
    fields = {"namespace": "shop", "key": "key", "value": "value"}
    async with trio.open_nursery() as nursery:
        client = RemotingClient(RealHost("."), nursery, credentials=environment_credentials())
        try:
            await call(client, parse_address(address), RequestCode.PUT_KV_CONFIG, fields, b"", TIMEOUT_S)
        except RemoteRefused as error:
            return f"code {error.code}: {error.remark}"
        finally:
            nursery.cancel_scope.cancel()
    return None


if __name__ == "__main__":
    sys.exit(trio.run(change, sys.argv[1]))
