"""Test rig: brokers with access control, and raw connections that sign."""

from __future__ import annotations

from typing import Any

from simulated.broker.harness import BrokerRig, Client
from simulated.client.lab import ClusterRig
from trmq.credentials import Credentials
from trmq.remoting import RemotingClient
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.access import AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo
from trmq.wire.codes import VERSION, RequestCode
from trmq.wire.command import Command
from trmq.wire.signature import signature, signed_values

ROOT, INNER = Credentials("root", "root-secret"), Credentials("inner", "inner-secret")
USERS: dict[str, Any] = {
    "init_authentication_user": '{"username":"root","password":"root-secret"}',
    "inner_client_authentication_credentials": '{"accessKey":"inner","secretKey":"inner-secret"}',
}
SECURED = USERS | {"authentication_enabled": True, "authorization_enabled": True}
PROTECTED = USERS | {"cluster_authentication_enabled": True}
"""For name servers."""
DENIED = 16


def user(name: str) -> Credentials:
    return Credentials(name, f"{name}-secret")


def as_apache(fields: dict[str, str], body: bytes = b"", who: Credentials = ROOT) -> dict[str, str]:
    fields = fields | {"AccessKey": who.access_key}
    return fields | {"Signature": signature(who.secret_key.encode(), signed_values(fields, VERSION), body).decode()}


async def signing(lab: BrokerRig | ClusterRig, credentials: Credentials | None, broker: str = "a", port: int = 10911) -> Client:
    nursery, host = (lab._nursery, "broker") if isinstance(lab, BrokerRig) else (lab.nursery, f"broker-{broker}")
    told: list[Command] = []
    remoting = RemotingClient(lab.world.host("client"), nursery, on_request=lambda _, one: told.append(one), credentials=credentials)
    return Client(await remoting.connection((lab.world.host(host).ip, port)), told, "client")


async def create(admin: Client, name: str, code: int = RequestCode.AUTH_CREATE_USER, **info: Any) -> Command:
    return await admin.ask(code, {"username": name}, encode_body(UserInfo(**({"password": user(name).secret_key} | info))))


async def grant(admin: Client, name: str, resource: str, actions: str, decision: str = "Allow", *ips: str) -> Command:
    body = AclInfo([PolicyInfo([PolicyEntryInfo(actions.split(), decision, resource, list(ips))])])
    return await admin.ask(RequestCode.AUTH_CREATE_ACL, {"subject": f"User:{name}"}, encode_body(body))


async def member(lab: BrokerRig | ClusterRig, name: str, *rights: str, broker: str = "a") -> Client:
    """A connection of a new user. Each right is a resource and its actions."""
    admin = await signing(lab, ROOT, broker)
    assert (await create(admin, name)).code == 0
    for right in rights:
        assert (await grant(admin, name, *right.split(" ", 1))).code == 0
    return await signing(lab, user(name), broker)
