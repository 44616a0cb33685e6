"""Users at one broker or a pair: an operator gives and takes a right in each way that policies have, while masters restart and change.

An application keeps its connections, so each change meets a user whom the broker has accepted before, and a pull that it holds.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio
import trio.testing
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.broker_pair import CHANGES, STORES, BrokerPair
from property.machine import SEEDS
from simulated.broker.harness import numbers, send_header
from simulated.broker.secured import DENIED, ROOT, SECURED, as_apache, create, grant, signing, user
from simulated.broker.transacting import ROLLBACK, end
from trmq.common.record import decode_records
from trmq.credentials import Credentials
from trmq.errors import ConnectionLost
from trmq.message import HALF_TOPIC, RETRY_PREFIX, TIMER_TOPIC
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.access import AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.command import fields_of
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PULL_SUSPEND, PullMessage
from trmq.wire.signature import NONCE, Signer
from trmq_specs.features.access import (
    Consumed,
    Guessed,
    GuessedHastily,
    Overreached,
    PullEnded,
    RightChanging,
    RightConfirmed,
    SendBegan,
    SendEnded,
)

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
    "other actions": [("Topic:orders", "Create List", "Allow")],
    "another network": [("Topic:orders", BOTH, "Allow", ELSEWHERE)],
    "the name beats a prefix": [("Topic:ord*", BOTH, "Allow"), ("Topic:orders", BOTH, "Deny")],
    "the longer prefix wins": [("Topic:o*", BOTH, "Allow"), ("Topic:ord*", BOTH, "Deny")],
    "any entry beats a default": [("Topic:*", BOTH, "Deny"), ("Topic:orders", BOTH, "Default")],
}
"""A user's entries about the topic. "Default" stands for an Allow of the policy type Default."""
STRIKES = ["add a Deny", "disable the user", "delete the user", "change the password", "delete the policies"]
"""Each takes the right with one request, whatever has given it."""
FORGERIES = ["unsigned", "a wrong password", "an unknown user", "another body", "another topic", "a copy"]
GUESSES = 30
HASTY_GUESSES, SILENCE_S = 120, 0.05
"""More new connections than an address may fail at once, and how long such a guesser waits for an answer."""
CHECK_MS = 200
USERS = st.sampled_from(["shop", "shop", "mail"])


class Rights(BrokerPair):
    ALWAYS = {}
    IN_THE_END = {
        "No forged message is delivered, and guessing is slow": ("P-ACC-1", "P-ACC-8"),
        "A right that is taken stays taken": ("P-ACC-2", "P-ACC-5"),
        "A right that is given stays given": ("P-ACC-3",),
        "No user has a right that it was not given": ("P-ACC-7",),
    }
    CLAUSES = ("P-ACC-1", "P-ACC-2", "P-ACC-3", "P-ACC-5", "P-ACC-7", "P-ACC-8")

    @initialize(seed=SEEDS, has_slave=st.booleans(), store=STORES, topic=st.sampled_from(TOPICS), way=st.sampled_from(list(ALLOWING)))
    def start(self, seed, has_slave, store, topic, way):
        self.topic = topic
        self.open(seed, has_slave=has_slave, **store, **SECURED, transaction_time_out=CHECK_MS, transaction_check_interval=CHECK_MS)
        self.ids = count()
        self.is_allowed = {}
        self.has_met_a_hasty_guesser = False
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
            if forgery == "a copy":
                await self.send_a_copy(client, id.encode())
            else:
                await client.ask(RequestCode.SEND_MESSAGE_V2, _forged(forgery, self.topic, id.encode()), id.encode())

        self.run(forge)

    @rule(name=st.sampled_from(["root", "nobody"]), has_signed=st.booleans())
    def guess(self, name, has_signed):
        """The connection may have proved another password of that user before."""

        async def guess():
            client = await self.connect("stranger")
            if has_signed:
                await client.ask(RequestCode.SEND_MESSAGE_V2, as_apache(_send_fields("other")))
            began = trio.current_time()
            for number in range(GUESSES):
                await client.ask(RequestCode.SEND_MESSAGE_V2, as_apache(_send_fields("other"), who=Credentials(name, f"guess {number}")))
            self.events.append(Guessed(GUESSES, trio.current_time() - began))

        self.run(guess)

    @precondition(lambda self: not self.has_met_a_hasty_guesser)
    @rule()
    def guess_without_waiting(self):
        """Each guess has a new connection, and silence counts as a refusal. That must not tell the right password from the others."""
        self.has_met_a_hasty_guesser = True

        async def is_accepted(who):
            client = await self.connect("guesser")
            answer = None
            with trio.move_on_after(SILENCE_S):
                answer = await client.ask(RequestCode.SEND_MESSAGE_V2, as_apache(_send_fields("other"), who=who))
            client.conn.close_soon("the guesser leaves")
            return answer is not None and answer.code != DENIED

        async def guess():
            async with trio.open_nursery() as nursery:
                for number in range(HASTY_GUESSES):
                    nursery.start_soon(is_accepted, Credentials("root", f"guess {number}"))
                await trio.testing.wait_all_tasks_blocked()
                is_found = await is_accepted(ROOT)
            self.events.append(GuessedHastily(HASTY_GUESSES, is_found))

        self.run(guess)

    @rule(name=USERS)
    def overreach(self, name):
        """No entry of the tables allows these requests. Only "all actions" allows a change of the topic."""
        if name not in self.is_allowed:
            self.give_too_little(name, next(iter(REFUSING)))  # an unknown user would be refused anyway
        super_user = encode_body(UserInfo(user_type="Super"))
        everything = encode_body(AclInfo([PolicyInfo([PolicyEntryInfo(["All"], "Allow", "*")])]))
        requests = [
            (RequestCode.AUTH_UPDATE_USER, {"username": name}, super_user),
            (RequestCode.AUTH_CREATE_ACL, {"subject": f"User:{name}"}, everything),
            (RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(SubscriptionGroupConfig("g", retry_max_times=1))),
            (RequestCode.UPDATE_AND_CREATE_TOPIC, _topic_fields("new"), b""),
            (RequestCode.PULL_MESSAGE, PullMessage("g", HALF_TOPIC, 0, 0, 1, PULL_SUBSCRIPTION, 0, 0, 0, "*"), b""),
            (RequestCode.PULL_MESSAGE, PullMessage("g", TIMER_TOPIC, 0, 0, 1, PULL_SUBSCRIPTION, 0, 0, 0, "*"), b""),
        ]
        if not self.is_allowed.get(name):
            requests.append((RequestCode.UPDATE_AND_CREATE_TOPIC, _topic_fields(self.topic), b""))
        client = self.run(signing, self.lab, user(name), self.master)
        for code, fields, body in requests:
            self.events.append(Overreached(code.name, name, refused=self.run(client.ask, code, fields, body).code == DENIED))

    @rule(code=st.sampled_from([RequestCode.AUTH_UPDATE_USER, RequestCode.AUTH_CREATE_USER]))
    def overreach_as_an_administrator(self, code):
        """A user who may do everything with the cluster asks for a Super user."""

        async def overreach():
            await create(self.operator, "admin")
            await grant(self.operator, "admin", "Cluster:C", "All")
            client = await signing(self.lab, user("admin"), self.master)
            name = "admin" if code == RequestCode.AUTH_UPDATE_USER else "new"
            answer = await client.ask(code, {"username": name}, encode_body(UserInfo(password="a-long-secret", user_type="Super")))
            self.events.append(Overreached(code.name, "admin", refused=answer.code == DENIED))

        self.run(overreach)

    @precondition(lambda self: not self.topic.startswith(RETRY_PREFIX))
    @rule(name=USERS)
    def meddle_with_a_transaction(self, name):
        """The user joins the producer group of the operator's transaction, so a check may show it the message. Then it commits."""

        async def meddle():
            client = await signing(self.lab, user(name), self.master)
            await client.heartbeat("", producer="p")
            id = f"m{next(self.ids)}"
            self.events.append(SendBegan(id, name))
            half = await self.operator.send(self.topic, id.encode(), {"TRAN_MSG": "true", "PGROUP": "p", "UNIQ_KEY": id}, sys_flag=4)
            await trio.sleep(3 * CHECK_MS / 1000)
            if any(told.code == RequestCode.CHECK_TRANSACTION_STATE for told in client.told):
                self.events.append(Consumed(id, name))
            self.events.append(SendEnded(id, refused=(await end(client, half, topic=None)).code == DENIED))
            await end(self.operator, half, ROLLBACK, topic=None)
            client.conn.close_soon("the producer leaves")

        self.run(meddle)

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
        sent = await self.send("root", self.operator)
        await trio.sleep(0.1)
        for name, client in self.producers.items():
            await self.look_up(name, client, sent)

    async def look_up(self, name, client, sent):
        """The user asks for the newest message: by a pull, and by its log offset, which names no topic."""
        pulled = await client.pull(self.topic, int(sent.ext["queueOffset"]))
        self.events.append(PullEnded(name, refused=pulled.code == DENIED))
        viewed = await client.ask(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": str(int(sent.ext["msgId"][-16:], 16))})
        self.events += [Consumed(message.body.decode(), name) for message in decode_records(pulled.body + viewed.body)]

    async def send_a_copy(self, client, body):
        """The operator's client has signed this send for its own connection."""
        nonce = (await self.operator.ask(RequestCode.TRMQ_NONCE)).ext[NONCE]
        await client.ask(RequestCode.TRMQ_NONCE)
        fields = Signer(ROOT, nonce).sign(RequestCode.SEND_MESSAGE_V2, _send_fields(self.topic), body)
        await client.ask(RequestCode.SEND_MESSAGE_V2, fields, body)

    async def send(self, name, client):
        id = f"m{next(self.ids)}"
        self.events.append(SendBegan(id, name))
        answer = await client.send(self.topic, id.encode())
        self.events.append(SendEnded(id, refused=answer.code == DENIED))
        return answer

    async def read(self, name, client, scope):
        """It ends at the first refusal, and begins again after the next change."""
        offset = 0
        with scope, suppress(ConnectionLost):
            while "nextBeginOffset" in (answer := await client.pull(self.topic, offset, sys_flag=PULL_SUBSCRIPTION | PULL_SUSPEND)).ext:
                _, offset, _, _ = numbers(answer)
                self.events += [Consumed(message.body.decode(), name) for message in decode_records(answer.body)]
        scope.cancel()


def _send_fields(topic):
    return fields_of(send_header(topic, ""))


def _topic_fields(topic):
    return {
        "topic": topic,
        "defaultTopic": "TBW102",
        "readQueueNums": "9",
        "writeQueueNums": "9",
        "perm": "6",
        "topicFilterType": "SINGLE_TAG",
    }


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
