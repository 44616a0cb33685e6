"""A broker's queries about its own broker group, and the check for a duplicate broker.

Two brokers with the same name and id would each get a part of the messages, because name servers keep the latest registration. So a broker
does not start if its name and id are registered at another address, and that broker answers.

Source: ref:name-server#2 to #4. Apache starts, and the two registrations overwrite each other (ref:name-server#3).
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import trio

from trmq.broker.base.turns import finished
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, RemoteProtocolError, TrmqError
from trmq.host import Host
from trmq.remoting import RemotingClient
from trmq.wire.bodies import decode_in_steps
from trmq.wire.bodies.route import WITH_DOWN, BrokerMemberGroup, ClusterInfo, KVTable
from trmq.wire.codes import RequestCode, ResponseCode

ASK_S = 1.0
ABOUT_BYTES_MAX = 512 << 10
"""The size limit for another broker's configuration or runtime info. Registered addresses are not trusted."""
DESCRIBING = re.compile(
    r"^(brokerClusterName|brokerName|brokerId|brokerIP2|haListenPort|mappedFileSizeCommitLog|popConsumerKVServiceEnable)=([^\r\n]*)",
    re.MULTILINE,
)


async def refuse_duplicate_broker(host: Host, config: BrokerConfig, own: str | None) -> None:
    """Raise `ConfigError` if another running broker has this broker's name and id.

    `own` is this broker's "ip:port", or None if it is not known yet. A name server that does not answer within a second is ignored.
    """
    if not config.namesrv_addresses:
        return
    found: list[str] = []

    async with trio.open_nursery() as nursery:
        client = RemotingClient(host, nursery, connect_timeout=ASK_S, credentials=config.inner_credentials)
        async with trio.open_nursery() as asking:
            for name_server in config.namesrv_addresses:
                asking.start_soon(_find_duplicate, client, name_server, config, own, found)
        await client.aclose()
        nursery.cancel_scope.cancel()
    if found:
        what = "master" if config.broker_id == 0 else "slave"
        raise ConfigError(
            f"broker group {config.broker_name} already has a {what} with brokerId={config.broker_id} at {found[0]}: stop that broker, or "
            "give this broker another brokerName or brokerId"
        )


async def _find_duplicate(client: RemotingClient, name_server: str, config: BrokerConfig, own: str | None, found: list[str]) -> None:
    """Add to `found` the other broker that this name server lists with this name and id, if that broker confirms both."""
    info = await cluster_info(client, name_server)
    group = info.broker_addr_table.get(config.broker_name) if info is not None else None
    address = group.broker_addrs.get(config.broker_id) if group is not None else None
    if address is None or address == own:
        return
    described = await broker_config(client, address)
    if described.get("brokerName") == config.broker_name and described.get("brokerId") == str(config.broker_id):
        found.append(f"{address} (registered at name server {name_server})")


async def cluster_info(client: RemotingClient, name_server: str, *, with_down: bool = False) -> ClusterInfo | None:
    """All brokers that a name server lists, or None if it does not answer."""
    try:
        fields = {WITH_DOWN: "true"} if with_down else None
        answer = await client.request(name_server, RequestCode.GET_BROKER_CLUSTER_INFO, fields, timeout=ASK_S)
        return await finished(decode_in_steps(answer.body, ClusterInfo)) if answer.code == ResponseCode.SUCCESS else None
    except (TrmqError, OSError):
        return None


async def has_run(client: RemotingClient, config: BrokerConfig) -> bool:
    """Whether a name server remembers this broker's group as down, or lists a broker of it that may have records."""
    found: list[bool] = []

    async def ask(name_server: str) -> None:
        info = await cluster_info(client, name_server, with_down=True)
        group = info.broker_addr_table.get(config.broker_name) if info is not None else None
        if group is not None and group.cluster == config.broker_cluster_name:
            found.append(not group.broker_addrs)
            for address in group.broker_addrs.values():
                found.append((await runtime_of(client, address)).get("commitLogMaxOffset") != "0")

    async with trio.open_nursery() as nursery:
        for name_server in config.namesrv_addresses:
            nursery.start_soon(ask, name_server)
    return any(found)


async def member_addresses(client: RemotingClient, config: BrokerConfig) -> list[str]:
    """The addresses of the brokers of this broker's group that any name server lists."""
    addresses: set[str] = set()
    for name_server in config.namesrv_addresses:
        info = await cluster_info(client, name_server)
        group = info.broker_addr_table.get(config.broker_name) if info is not None else None
        if group is not None and group.cluster == config.broker_cluster_name:
            addresses.update(group.broker_addrs.values())
    return sorted(addresses)


async def member_runtimes(client: RemotingClient, config: BrokerConfig) -> dict[str, dict[str, str]]:
    """The runtime info of each registered broker of this broker's group, by address. It is empty for one that does not answer."""
    return {address: await runtime_of(client, address) for address in await member_addresses(client, config)}


async def broker_config(client: RemotingClient, address: str) -> dict[str, str]:
    """The `DESCRIBING` keys of a broker's configuration, or {} if it does not answer."""
    return dict(DESCRIBING.findall((await _about(client, address, RequestCode.GET_BROKER_CONFIG)).decode("utf-8", "replace")))


async def _about(client: RemotingClient, address: str, code: int) -> bytes:
    """The body of a broker's answer to `code`. Empty if the request fails."""
    try:
        answer = await client.request(address, code, timeout=ASK_S)
    except (TrmqError, OSError):
        return b""
    return bytes(answer.body) if answer.code == ResponseCode.SUCCESS and len(answer.body) <= ABOUT_BYTES_MAX else b""


async def slaves_registered(client: RemotingClient, config: BrokerConfig, name_servers: Sequence[str]) -> dict[int, str] | None:
    """Broker id -> address, for the slaves of this broker's group that any name server lists. None if no name server answers."""
    found: dict[int, str] | None = None
    fields = {"clusterName": config.broker_cluster_name, "brokerName": config.broker_name}
    for name_server in name_servers:
        try:
            answer = await client.request(name_server, RequestCode.GET_BROKER_MEMBER_GROUP, fields, timeout=ASK_S)
            body = await finished(decode_in_steps(answer.body, BrokerMemberGroup)) if answer.code == ResponseCode.SUCCESS else None
        except (TrmqError, OSError, RemoteProtocolError):
            continue
        found = found or {}
        if body is not None and (group := body.broker_member_group) is not None:
            found.update((broker_id, address) for broker_id, address in group.broker_addrs.items() if broker_id != 0)
    return found


async def registered_master(client: RemotingClient, config: BrokerConfig, name_server: str) -> str | None:
    """The address of this group's master at one name server. None if it lists none, or does not answer."""
    info = await cluster_info(client, name_server)
    group = info.broker_addr_table.get(config.broker_name) if info is not None else None
    return group.broker_addrs.get(0) if group is not None and group.cluster == config.broker_cluster_name else None


async def newer_master(client: RemotingClient, config: BrokerConfig, own: str, state_version: int) -> str | None:
    """The address of a master of this group that was promoted later than this one, or None.

    trmq's name servers report such a master by themselves. Apache's only list the latest registration.
    """
    for name_server in config.namesrv_addresses:
        address = await registered_master(client, config, name_server)
        if address and own and address != own and await _state_version(client, address) > state_version:
            return address
    return None


async def is_master(client: RemotingClient, config: BrokerConfig, address: str) -> bool:
    """Whether a master of this broker's group answers at an address."""
    described = await broker_config(client, address)
    return described.get("brokerName") == config.broker_name and described.get("brokerId") == "0"


async def vacant(client: RemotingClient, config: BrokerConfig, own: str) -> bool:
    """Whether name servers answer, and none of them names another master of this broker's group."""
    found = [await cluster_info(client, name_server) for name_server in config.namesrv_addresses]
    groups = [info.broker_addr_table.get(config.broker_name) for info in found if info is not None]
    return bool(groups) and all(group is None or group.broker_addrs.get(0) in (None, own) for group in groups)


async def _state_version(client: RemotingClient, address: str) -> int:
    """The state version of the master at an address. -1 if it does not answer or is an Apache broker."""
    try:
        return int((await runtime_of(client, address)).get("haReign", "-1"))
    except ValueError:
        return -1


async def runtime_of(client: RemotingClient, address: str) -> dict[str, str]:
    """The runtime info of the broker at an address. Empty if the broker does not answer."""
    try:
        return (await finished(decode_in_steps(await _about(client, address, RequestCode.GET_BROKER_RUNTIME_INFO), KVTable))).table
    except (RemoteProtocolError, ValueError):
        return {}
