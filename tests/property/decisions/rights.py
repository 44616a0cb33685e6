"""Users at one broker or a pair: an operator gives and takes a right in each way that policies have, while masters restart and change.

An application keeps its connections, so each change meets a user whom the broker has accepted before, and a pull that it holds.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from property.decisions.broker_pair import CHANGES, STORES, BrokerPair
from property.machine import SEEDS
from simulated.broker.harness import numbers
from simulated.broker.secured import DENIED, ROOT, SECURED, as_apache, create, grant, signing, user
from trmq.common.record import decode_records
from trmq.credentials import Credentials
from trmq.errors import ConnectionLost
from trmq.message import RETRY_PREFIX
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.access import AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PULL_SUSPEND
from trmq_specs.features.access import Consumed, RightChanging, RightConfirmed, SendBegan, SendEnded

TOPICS = ["orders", "orders", "%RETRY%orders"]
"""The last belongs to the group "orders". So an example with it swaps the words Topic and Group in each entry."""
HERE, ELSEWHERE = "10.0.0.0/8", "192.168.0.0/16"
BOTH = "Pub Sub"
ALLOWING = {
    "the name": [("Topic:orders", BOTH, "Allow")],
    "all actions": [("Topic:orders", "All", "Allow")],
    "a prefix": [("Topic:ord*", BOTH, "Allow")],
    "the name as a prefix": [("Topic:orders*", BOTH, "Allow")],
    "everything": [("*", BOTH, "Allow")],
    "its network": [("Topic:orders", BOTH, "Allow", ELSEWHERE, HERE)],
    "the name beats a prefix": [("Topic:ord*", BOTH, "Deny"), ("Topic:orders", BOTH, "Allow")],
    "the longer prefix wins": [("Topic:o*", BOTH, "Deny"), ("Topic:ord*", BOTH, "Allow")],
    "a Deny for another network": [("Topic:orders", BOTH, "Deny", ELSEWHERE), ("Topic:*", BOTH, "Allow")],
    "a default": [("Topic:orders", BOTH, "Default")],
}
REFUSING = {
    "no entry": [],
    "other topics": [("Topic:order", BOTH, "Allow"), ("Topic:orders2*", BOTH, "Allow"), ("Group:orders", "All", "Allow")],
    "other actions": [("Topic:orders", "Get Update", "Allow")],
    "another network": [("Topic:orders", BOTH, "Allow", ELSEWHERE)],
    "the name beats a prefix": [("Topic:ord*", BOTH, "Allow"), ("Topic:orders", BOTH, "Deny")],
    "the longer prefix wins": [("Topic:o*", BOTH, "Allow"), ("Topic:ord*", BOTH, "Deny")],
    "any entry beats a default": [("Topic:*", BOTH, "Deny"), ("Topic:orders", BOTH, "Default")],
}
"""A user's entries about the topic. "Default" stands for an Allow of the policy type Default."""
STRIKES = ["add a Deny", "disable the user", "delete the user", "change the password", "delete the policies"]
"""Each takes the right with one request, whatever has given it."""
FORGERIES = ["unsigned", "a wrong password", "an unknown user", "another body", "another topic"]
USERS = st.sampled_from(["shop", "shop", "mail"])


class Rights(BrokerPair):
    ALWAYS = {"A right that is taken stays taken": ("P-ACC-2", "P-ACC-5"), "A right that is given stays given": ("P-ACC-3",)}
    IN_THE_END = {"No forged message is delivered": ("P-ACC-1",)}
    CLAUSES = ("P-ACC-1", "P-ACC-2", "P-ACC-3", "P-ACC-5")

    @initialize(seed=SEEDS, has_slave=st.booleans(), store=STORES, topic=st.sampled_from(TOPICS), way=st.sampled_from(list(ALLOWING)))
    def start(self, seed, has_slave, store, topic, way):
        self.topic = topic
        self.open(seed, has_slave=has_slave, **store, **SECURED)
        self.ids = count()
        self.is_allowed = {}
        self.producers = {}
        self.readers = {}
        self.operator = self.run(signing, self.lab, ROOT, self.master)
        for name in topic, "other":
            answer = self.run(self.operator.send, name, b"first")
            assert not answer.code, answer.remark
        self.give("shop", way)

    # --- the operator

    @rule(name=USERS, way=st.sampled_from(list(ALLOWING)))
    def give(self, name, way):
        self.run(self.change, name, True, self.set_entries, ALLOWING[way])

    @rule(name=USERS, way=st.sampled_from(list(REFUSING)))
    def give_too_little(self, name, way):
        self.run(self.change, name, False, self.set_entries, REFUSING[way])

    @rule(name=USERS, way=st.sampled_from(list(ALLOWING)), how=st.sampled_from(STRIKES))
    def give_and_take(self, name, way, how):
        self.give(name, way)
        self.run(self.change, name, False, self.strike, how)

    # --- the others

    @rule(forgery=st.sampled_from(FORGERIES))
    def forge(self, forgery):
        """It comes on a connection that has just sent a genuine request of the operator."""

        async def forge():
            client = await self.connect("stranger")
            await client.ask(RequestCode.SEND_MESSAGE_V2, as_apache(_send_fields(self.topic)))
            id = f"m{next(self.ids)}"
            self.events.append(SendBegan(id, "root", forgery))
            await client.ask(RequestCode.SEND_MESSAGE_V2, _forged(forgery, self.topic, id.encode()), id.encode())

        self.run(forge)

    @rule(how=CHANGES)
    def change_the_master(self, how):
        async def change():
            await self.change_master(how)
            self.operator = await signing(self.lab, ROOT, self.master)
            self.producers.clear()
            for scope in self.readers.values():
                scope.cancel()
            await self.try_the_rights()

        self.run(change)

    async def recover(self):
        await self.try_the_rights()
        bodies = [message.body.decode() for message in await self.read_queue(self.operator, self.topic)]
        self.events += [Consumed(body, "root") for body in bodies]
        for name in (name for name, allowed in self.is_allowed.items() if allowed):
            assert Consumed(bodies[-1], name) in self.events, f"{name} may consume, but has not got the last message"

    # --- changes

    async def change(self, name, allowed, how, *args):
        await self.catch_up()
        self.is_allowed[name] = allowed
        self.events.append(RightChanging(name, allowed))
        await how(name, *args)
        self.events.append(RightConfirmed(name))
        await self.try_the_rights()

    async def set_entries(self, name, entries):
        await self.operator.ask(RequestCode.AUTH_DELETE_USER, {"username": name})
        answers = [await create(self.operator, name), await grant(self.operator, name, "Group:g", "Sub")]
        for resource, actions, decision, *ips in entries:
            entry = PolicyEntryInfo(actions.split(), decision.replace("Default", "Allow"), self.named(resource), ips)
            policy = PolicyInfo([entry], "Default" if decision == "Default" else "Custom")
            answers.append(
                await self.operator.ask(RequestCode.AUTH_CREATE_ACL, {"subject": f"User:{name}"}, encode_body(AclInfo([policy])))
            )
        assert not any(answer.code for answer in answers), [answer.remark for answer in answers]

    def named(self, resource):
        kind, colon, name = resource.partition(":")
        swapped = {"Topic": "Group", "Group": "Topic"} if self.topic.startswith(RETRY_PREFIX) else {}
        return swapped.get(kind, kind) + colon + name

    async def strike(self, name, how):
        if how == "add a Deny":
            answer = await grant(self.operator, name, self.named("Topic:orders"), BOTH, "Deny")
        elif how == "delete the policies":
            await self.operator.ask(RequestCode.AUTH_DELETE_ACL, {"subject": f"User:{name}", "policyType": "Default"})
            answer = await self.operator.ask(RequestCode.AUTH_DELETE_ACL, {"subject": f"User:{name}"})
        elif how == "delete the user":
            answer = await self.operator.ask(RequestCode.AUTH_DELETE_USER, {"username": name})
        else:
            info = UserInfo(user_status="disable") if how == "disable the user" else UserInfo(password="another-secret")
            answer = await self.operator.ask(RequestCode.AUTH_UPDATE_USER, {"username": name}, encode_body(info))
        assert not answer.code, answer.remark

    # --- the applications

    async def try_the_rights(self):
        """Each user sends. Then the operator sends a message for the pulls that are held."""
        for name in "shop", "mail":
            if name not in self.readers or self.readers[name].cancel_called:
                self.readers[name] = trio.CancelScope()
                self.lab.nursery.start_soon(self.read, name, await signing(self.lab, user(name), self.master), self.readers[name])
            if name not in self.producers or self.producers[name].conn.reason:
                self.producers[name] = await signing(self.lab, user(name), self.master)
            await self.send(name, self.producers[name])
        await self.send("root", self.operator)
        await trio.sleep(0.1)

    async def send(self, name, client):
        id = f"m{next(self.ids)}"
        self.events.append(SendBegan(id, name))
        answer = await client.send(self.topic, id.encode())
        self.events.append(SendEnded(id, refused=answer.code == DENIED))

    async def read(self, name, client, scope):
        """It ends at the first refusal, and begins again after the next change."""
        offset = 0
        with scope, suppress(ConnectionLost):
            while "nextBeginOffset" in (answer := await client.pull(self.topic, offset, sys_flag=PULL_SUBSCRIPTION | PULL_SUSPEND)).ext:
                _, offset, _, _ = numbers(answer)
                self.events += [Consumed(message.body.decode(), name) for message in decode_records(answer.body)]
        scope.cancel()


def _send_fields(topic):
    return {"a": "p", "b": topic, "c": "TBW102", "d": "4", "e": "0", "f": "0", "g": "1600000000000", "h": "0", "i": ""}


def _forged(forgery, topic, body):
    fields = _send_fields(topic)
    match forgery:
        case "a wrong password":
            return as_apache(fields, body, Credentials("root", "guess"))
        case "an unknown user":
            return as_apache(fields, body, Credentials("nobody", ""))
        case "another body":
            return as_apache(fields, b"another")
        case "another topic":
            return as_apache(_send_fields("other"), body) | fields
    return fields
