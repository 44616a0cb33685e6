"""Access control under faults: an operator gives rights and takes them away, while their users and a forger keep trying."""

from __future__ import annotations

from base64 import b64encode
from contextlib import suppress
from itertools import count

import trio

from trmq.broker.services.access.users import PATH
from trmq.common.record import decode_records
from trmq.credentials import Credentials
from trmq.errors import TrmqError
from trmq.remoting import RemotingClient
from trmq.runtime.durable_file import read_file
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.access import AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, fields_of
from trmq.wire.headers import Header
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PULL_SUSPEND, PullMessage
from trmq.wire.headers.send import SendMessageV2
from trmq.wire.signature import ACCESS_KEY, NONCE, SIGNATURE, Signer
from trmq_lab.features.play import Feature, Run
from trmq_lab.taps.network_tap import PORT
from trmq_lab.testbed.settings import NAMES
from trmq_specs.features import access
from trmq_specs.features.access import (
    ChangeAsked,
    Consumed,
    Guessed,
    Inspected,
    Overreached,
    RightChanging,
    RightConfirmed,
    SendBegan,
    SendEnded,
)

TOPIC = "Vault"
SECRET = "-secret"
SEND = SendMessageV2("p", TOPIC, "TBW102", 1, 0, 0, 0, 0, "")
ROOT = Credentials("root", f"root{SECRET}")
CONFIG = {
    "authentication_enabled": True,
    "authorization_enabled": True,
    "cluster_authentication_enabled": True,
    "inner_client_authentication_credentials": f'{{"accessKey":"root","secretKey":"root{SECRET}"}}',
}
ACTIONS = {"writer": "Pub", "reader": "Sub"}
UNSIGNED = ("grpc_pop", "grpc_transactions", "order", "proxy", "retries", "moving")
"""The clients of these stories have no credentials, and a new broker group would lack the users."""
FALSE_BROKER = {"clusterName": "c", "brokerName": "a", "brokerId": "0", "brokerAddr": "false:10911", "haServerAddr": "false:10912"}
CHANGES = {
    RequestCode.WIPE_WRITE_PERM_OF_BROKER: {"brokerName": "a"},
    RequestCode.REGISTER_BROKER: FALSE_BROKER,
    RequestCode.DELETE_TOPIC_IN_NAMESRV: {"topic": TOPIC},
    RequestCode.PUT_KV_CONFIG: {"namespace": "ORDER_TOPIC_CONFIG", "key": TOPIC, "value": "a:1"},
}
ASK_S = 8.0
HOLD_MS = 5_000
GUESSES = 30


class Story:
    def __init__(self, run: Run) -> None:
        self.run = run
        self.rng = run.rng
        self._numbers = count(1)
        users = {name: Credentials(name, name + SECRET) for name in ("root", *ACTIONS)}
        host = run.servers.world.hosts["client"]
        self._pools = {name: RemotingClient(host, run.nursery, connect_timeout=1.0, credentials=users.get(name)) for name in (*users, "")}
        self._epoch = 0
        """The newest that has answered. A master of an older one is cut off."""

    def _master(self) -> tuple[str, int] | None:
        servers = self.run.servers
        for name in servers.masters()[:1]:
            failover = servers.serving[name].failover
            if (epoch := 0 if failover is None else failover.serving.epoch) >= self._epoch:
                self._epoch = epoch
                return servers.ips[name], PORT
        return None

    async def ask(self, user: str, code: int, fields: Header | dict[str, str], body: bytes = b"") -> Command | None:
        """None unless the same broker was the newest master before and after."""
        await trio.sleep(0.01)
        if (master := self._master()) is not None:
            epoch = self._epoch
            with suppress(TrmqError):
                answer = await self._pools[user].request(master, code, fields, body, timeout=ASK_S)
                return answer if (self._master(), self._epoch) == (master, epoch) or code == RequestCode.PULL_MESSAGE else None
        return None

    async def pause(self, most_s: float = 0.3) -> None:
        await self.run.pace(self.rng.uniform(0.02, most_s))

    async def confirm(self, code: int, user: str, body: UserInfo | AclInfo) -> None:
        fields = {"username": user, "subject": f"User:{user}"}
        while (answer := await self.ask("root", code, fields, encode_body(body))) is None or answer.code or answer.remark:
            self.run.sometimes["a change of a user was repeated"] += 1
            await self.pause()

    async def entry(self, user: str, resource: str, decision: str) -> None:
        body = AclInfo([PolicyInfo([PolicyEntryInfo([ACTIONS[user]], decision, resource)])])
        await self.confirm(RequestCode.AUTH_UPDATE_ACL, user, body)

    async def toggle(self, user: str) -> None:
        while True:
            by_status = self.rng.random() < 0.5
            for allowed in (False, True):
                await trio.sleep(self.rng.uniform(0.5, 4.0))
                self.run.note(RightChanging(user, allowed))
                if by_status:
                    await self.confirm(RequestCode.AUTH_UPDATE_USER, user, UserInfo(user_status="enable" if allowed else "disable"))
                else:
                    await self.entry(user, f"Topic:{TOPIC}", "Allow" if allowed else "Deny")
                self.run.note(RightConfirmed(user))

    def _new_send(self, user: str, forgery: str = "") -> bytes:
        self.run.note(SendBegan(id := f"v{next(self._numbers)}", user, forgery))
        return id.encode()

    async def write(self, user: str) -> None:
        while True:
            await self.pause(0.8)
            body = self._new_send(user)
            if (answer := await self.ask(user, RequestCode.SEND_MESSAGE_V2, SEND, body)) is not None:
                self.run.note(SendEnded(body.decode(), answer.code == ResponseCode.NO_PERMISSION))

    async def forge(self) -> None:
        """A copied request was signed for another connection."""
        while True:
            await self.pause(0.8)
            told = await self.ask("", RequestCode.TRMQ_NONCE, {})
            nonce = "" if told is None else told.ext.get(NONCE, "")
            kind = self.rng.choice(("unsigned", "guessed", "altered", "copied"))
            signer = Signer(Credentials("root", "guess") if kind == "guessed" else ROOT, "0" * 24 if kind == "copied" else nonce)
            signer._number = next(self._numbers)
            body = self._new_send("root", kind)
            fields = signer.sign(RequestCode.SEND_MESSAGE_V2, fields_of(SEND), b"original" if kind == "altered" else body)
            await self.ask("", RequestCode.SEND_MESSAGE_V2, SEND if kind == "unsigned" else fields, body)

    async def overreach(self) -> None:
        """The writer tries to make itself a Super user."""
        body = encode_body(UserInfo(user_type="Super"))
        if (answer := await self.ask("writer", RequestCode.AUTH_UPDATE_USER, {"username": "writer"}, body)) is not None:
            self.run.note(Overreached("AUTH_UPDATE_USER", "writer", refused=answer.code == ResponseCode.NO_PERMISSION))

    async def guess(self) -> None:
        """A stranger tries passwords on one connection."""
        if (master := self._master()) is None:
            return
        fields = fields_of(SEND) | {ACCESS_KEY: "root", SIGNATURE: "a guess"}
        with suppress(TrmqError):
            conn = await self._pools[""].connection(master)
            began = trio.current_time()
            for _ in range(GUESSES):
                await conn.request(RequestCode.SEND_MESSAGE_V2, fields, timeout=ASK_S)
            self.run.note(Guessed(GUESSES, trio.current_time() - began))

    async def change_routes(self) -> None:
        """A stranger, and a user of the brokers, ask the name server for changes."""
        while True:
            await self.pause(2.0)
            code = self.rng.choice(list(CHANGES))
            # A user may repeat the deletion of a topic that has no route, as after the name server's restart.
            sender = "" if code == RequestCode.DELETE_TOPIC_IN_NAMESRV else self.rng.choice(("", "writer"))
            with suppress(TrmqError):
                answer = await self._pools[sender].request((NAMES, 9876), code, CHANGES[code], timeout=ASK_S)
                self.run.note(ChangeAsked(code.name, sender, refused=answer.code == ResponseCode.NO_PERMISSION))

    async def read(self, user: str, hold_ms: int) -> None:
        """Without `hold_ms` it returns at the queue's end."""
        offset = 0
        flags = PULL_SUBSCRIPTION | (PULL_SUSPEND if hold_ms else 0)
        while True:
            await self.pause()
            answer = await self.ask(user, RequestCode.PULL_MESSAGE, PullMessage("vault", TOPIC, 0, offset, 32, flags, 0, hold_ms, 0, "*"))
            if answer is not None:
                for message in decode_records(answer.body):
                    self.run.note(Consumed(bytes(message.body).decode(), user))
                if answer.code == ResponseCode.PULL_NOT_FOUND and not hold_ms:
                    return
                offset = int(answer.ext.get("nextBeginOffset", offset))

    async def inspect(self) -> None:
        texts = {}
        for code in (RequestCode.GET_BROKER_CONFIG, RequestCode.AUTH_LIST_USER, RequestCode.TRMQ_GET_USERS):
            if (answer := await self.ask("root", code, {})) is not None:
                texts[code.name] = answer.body
        for name, broker in self.run.servers.serving.items():
            texts[f"users of {name}"] = read_file(broker.host.disk, PATH) or b""
            texts[f"log of {name}"] = bytes(broker.store.log.read(0, min(broker.store.max_phy, broker.store.log.segment_size)) or b"")
        secrets = [form for name in ("root", *ACTIONS) for form in _forms((name + SECRET).encode())]
        for what, text in texts.items():
            self.run.note(Inspected(what, any(secret in text for secret in secrets)))


def _forms(password: bytes) -> list[bytes]:
    """As text, and in Base64 at each of the three alignments."""
    return [password, *(b64encode(password[skip:])[:-4] for skip in range(3))]


async def story(run: Run) -> None:
    told = Story(run)
    await run.create_topic(TOPIC)
    for user in ACTIONS:
        await told.confirm(RequestCode.AUTH_CREATE_USER, user, UserInfo(user + SECRET))
        await told.entry(user, "*", "Allow")
    async with trio.open_nursery() as nursery:
        for user in ACTIONS:
            nursery.start_soon(told.toggle, user)
        for user in ("writer", "root"):
            nursery.start_soon(told.write, user)
        nursery.start_soon(told.forge)
        nursery.start_soon(told.change_routes)
        nursery.start_soon(told.read, "reader", HOLD_MS)
        await run.strike()
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    await told.overreach()
    await told.guess()
    await told.read("root", 0)
    await told.inspect()


FEATURE = Feature(story, page=access, config=CONFIG, credentials=ROOT, excludes=UNSIGNED)
