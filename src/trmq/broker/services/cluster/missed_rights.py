"""In a manual group: a slave that has missed a change of a user must not be promoted, because it would restore a revoked right.

That slave cannot know what it has missed, and its master is down when it is promoted. So the master leaves the time of the change at the
name servers. The note needs no removal: a slave whose log has reached that time has the change.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

import trio

from trmq.config import BrokerConfig
from trmq.errors import ConfigError, TrmqError
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode

from .cluster_lookup import ASK_S

NAMESPACE = "TRMQ_USERS_CHANGED"
TIME_DIGITS_MAX = 14


async def note_missed_change(client: RemotingClient, config: BrokerConfig, changed_ms: int) -> None:
    """Leave the time of a user's change at the name servers. One that does not answer is skipped."""
    await _ask_name_servers(client, config, RequestCode.PUT_KV_CONFIG, value=str(changed_ms))


async def refuse_old_rights(client: RemotingClient, config: BrokerConfig, last_store_ms: int) -> None:
    """Raises `ConfigError` if a name server knows of a change after this slave's last record."""
    values = await _ask_name_servers(client, config, RequestCode.GET_KV_CONFIG) if config.authentication_enabled else []
    changed_ms = max((int(value) for value in values if value.isdecimal() and len(value) <= TIME_DIGITS_MAX), default=0)
    if changed_ms > last_store_ms:
        raise ConfigError(
            "the promotion is refused: this slave has missed changes of users (the last one was at "
            f"{datetime.fromtimestamp(changed_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC), so promoting it may restore a revoked permission: "
            "let it copy the changes from its master; or start this broker with brokerId=0 and a master's brokerRole, and repeat those "
            "changes at once"
        )


async def _ask_name_servers(client: RemotingClient, config: BrokerConfig, code: int, **more: str) -> list[str]:
    """Send a request about this group's note to all name servers at once. Returns the values of those that answer."""
    fields = {"namespace": NAMESPACE, "key": config.broker_name, **more}
    values = []

    async def ask(name_server: str) -> None:
        with suppress(TrmqError, OSError):
            values.append((await client.request(name_server, code, fields, timeout=ASK_S)).ext.get("value", ""))

    async with trio.open_nursery() as nursery:
        for name_server in config.namesrv_addresses:
            nursery.start_soon(ask, name_server)
    return values
