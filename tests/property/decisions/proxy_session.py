"""The proxy's `RelaySession` between one client and one broker after another, without Trio.

Hypothesis plays the brokers. It answers, holds and refuses single requests, and ends a connection between any two. A broker here stores a
send when it answers it, so it never has a first copy; `proxied_pair.py` has that case.
"""

from __future__ import annotations

import json
from itertools import count

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.recorded_link import RecordedLink
from property.machine import Machine
from simulated.broker.harness import send_header
from trmq.relay.memberships import EXPIRES_S
from trmq.relay.treatments import POLLS, SENDS
from trmq.wire.codes import FLAG_RESPONSE, RequestCode, ResponseCode
from trmq.wire.command import encode_request, encode_response
from trmq.wire.frame import FrameDecoder
from trmq.wire.hand_over import NOT_MASTER, OWN_LANGUAGE
from trmq.wire.headers.pull import PULL_SUSPEND, PullMessage
from trmq.wire.signature import NONCE
from trmq_specs import proxy
from trmq_specs.history import FaultBegan, History

HEARTBEAT = json.dumps({"clientID": "c", "consumerDataSet": [{"groupName": "g"}]}).encode()
REQUESTS = {
    "poll": ("poll", RequestCode.PULL_MESSAGE, PullMessage("g", "T", 0, 0, 32, PULL_SUSPEND, 0, 15_000, 0)),
    "pull": ("poll", RequestCode.PULL_MESSAGE, PullMessage("g", "T", 0, 0, 32, 0, 0, 0, 0)),
    "pop": ("pop", RequestCode.POP_MESSAGE),
    "lock": ("lock", RequestCode.LOCK_BATCH_MQ),
    "heartbeat": ("heartbeat", RequestCode.HEART_BEAT, None, HEARTBEAT),
    "members": ("query", RequestCode.GET_CONSUMER_LIST_BY_GROUP),
    "change": ("change", RequestCode.DELETE_TOPIC_IN_BROKER),
}
WRITES = st.lists(st.sampled_from(["send", "send", "send", "one-way send", "one-way commit", *REQUESTS]), min_size=1, max_size=5)
SOME_WRITES = st.one_of(st.just([]), WRITES)
CUTS = st.sampled_from([0, 0, 3, 40, -5])
"""Where the network divides the bytes of one write."""
BROKERS = st.sampled_from(["master", "master", "master", "trmq's slave", "Apache's slave", "shadow"])
"""A shadow is a slave's port that leads to the master."""
PAUSES_S = st.sampled_from([0.01, 0.5, 1.2, 2.2, 3.5])
QUESTION, TICK_S, ROUNDS_MAX = 7, 0.001, 12


def in_two(data, cut):
    return data[:cut], data[cut:]


class ProxySession(Machine):
    ALWAYS = {}
    IN_THE_END = {
        "A quick failover fails no send, and keeps the group's members": ("P-PXY-5", "P-PXY-8"),
        "Sends are stored once, in order, and not after their timeout": ("P-PXY-6", "P-PXY-7", "P-PXY-9"),
        "Each request has one answer": ("P-PXY-10",),
        "Only safe requests are repeated": ("P-PXY-11",),
        "Apache's slave gets no pop": ("P-PXY-12",),
        "A reply reaches the broker that asked": ("P-PXY-13",),
    }
    CLAUSES = tuple(id for clauses in IN_THE_END.values() for id in clauses)

    @initialize(
        language=st.sampled_from(["JAVA", "GO"]),
        uses_kernel=st.booleans(),
        is_member=st.booleans(),
        first=WRITES,
        send_timeout_s=st.sampled_from([3, 3, 3, 6]),
    )
    def start(self, language, uses_kernel, is_member, first, send_timeout_s=3):
        self.events, self.queue, self.ids = [], [], count()
        self.options = {"language": language, "uses_kernel": uses_kernel, "opaques": count(1), "send_timeout_s": send_timeout_s}
        self.open_link(0.0)
        if is_member:
            self.write(["heartbeat"], 0)
            self.answer_all(holds_polls=False, cut=0)
        self.write(first, 0)

    def open_link(self, now):
        self.link = RecordedLink(self.events, now=now, **self.options)
        self.broker, self.member_since, self.asked_members, self.questions = None, None, {}, []
        self.connect("master")

    def history(self):
        return History(tuple(self.events))

    # --- the client

    @rule(names=WRITES, cut=CUTS)
    def write(self, names, cut):
        self.link.from_client(*in_two(b"".join(map(self.frame, names)), cut))
        self.look()

    @precondition(lambda self: self.questions)
    @rule(then=SOME_WRITES)
    def reply(self, then=()):
        question, asker = self.questions.pop(0)
        self.link.from_client(encode_response(question, ResponseCode.SUCCESS) + b"".join(map(self.frame, then)))
        heard = tuple(one.opaque for one in self.look())
        self.events.append(proxy.QuestionSettled(QUESTION, self.broker is not None and asker is self.inbox, heard))

    @rule(broker=st.sampled_from(["master", "trmq's slave"]))
    def keep_popping(self, broker):
        """The proxy may answer the first pop itself, while it finds out whose broker this is. The next one must reach the broker."""
        self.fail_over(TICK_S, broker, [])
        for _ in range(2):
            self.answer_until_idle()
            self.write(["pop"], 0)
        self.events.append(proxy.PopsTried(any(one.code == RequestCode.POP_MESSAGE for one in self.inbox)))

    @rule(last=WRITES, pause_s=PAUSES_S)
    def leave_during_a_failover(self, last, pause_s):
        """The proxy goes on only while it owes the next master a write. The client comes back on a new connection."""
        self.write(last, 0)
        self.link.disturb()
        self.link.session.client_has_left = True
        self.questions.clear()
        self.asked_members.clear()
        self.events += [proxy.ClientLeft()] if self.link.language == "JAVA" else []
        self.link.disconnect()
        self.broker = None
        self.link.run_until(self.link.now + pause_s)
        if self.link.session.owes_writes and self.link.session.has_waiting:
            self.connect("master")
            self.answer_until_idle()
        self.link.end(was_served=True)
        self.open_link(self.link.now + TICK_S)

    @rule(bond=st.sampled_from([None, "trmq's client", "a state", "an opaque twice"]), is_first=st.booleans())
    def lose_the_broker_of_another_client(self, bond, is_first):
        """The proxy ends a connection that it cannot move."""
        language = OWN_LANGUAGE if bond == "trmq's client" else self.link.language
        link = RecordedLink([], language=language, uses_kernel=self.options["uses_kernel"])
        link.connect()
        frames = [link.request(*REQUESTS[name])[1] for name in ("members", "lock", "change", "poll")]
        if bond == "a state":
            frames.insert(0 if is_first else len(frames), link.request("change", RequestCode.LITE_SUBSCRIPTION_CTL)[1])
        elif bond == "an opaque twice":
            frames.append(frames[0 if is_first else -1])
        link.from_client(*frames)
        link.disconnect()
        self.events.append(proxy.MoveConsidered(is_bound=bond is not None, is_moved=link.session.is_portable))

    # --- the broker

    @precondition(lambda self: self.broker and self.inbox)
    @rule(place=st.integers(0, 4))
    def answer_one(self, place):
        """Sends are answered in their order, and other requests in any."""
        request = self.inbox[place % len(self.inbox)]
        self.answer([next(one for one in self.inbox if one.code in SENDS) if request.code in SENDS else request], 0)

    @precondition(lambda self: self.broker and self.inbox)
    @rule(holds_polls=st.booleans(), cut=CUTS)
    def answer_all(self, holds_polls, cut):
        self.answer([one for one in self.inbox if not (holds_polls and one.code in POLLS)], cut)

    @precondition(lambda self: self.broker)
    @rule(is_oneway=st.booleans())
    def ask_the_client(self, is_oneway):
        self.link.from_broker(encode_request(RequestCode.GET_CONSUMER_RUNNING_INFO, QUESTION, oneway=is_oneway))
        self.look()

    @precondition(lambda self: self.broker == "master" and not self.has_handed_over)
    @rule(names=WRITES, forwards=st.booleans(), pause_s=PAUSES_S, stays=st.booleans())
    def hand_over(self, names, forwards, pause_s, stays):
        """The master refuses the next request. One that `forwards` has its successor serve the later ones."""
        self.write(names, 0)
        self.events.append(FaultBegan(self.link.master, "transfer", self.link.now))
        self.has_handed_over = self.refuses = True
        self.answer(self.inbox[:1], 0)
        if forwards:
            self.link.disturb()
            self.refuses = False
        if not stays:
            self.answer(list(self.inbox), 0)
            self.fail_over(pause_s, "master", [])

    @precondition(lambda self: self.broker)
    @rule()
    def stop_or_resume_reading(self):
        self.link.disturb()
        self.link.broker_reads = not self.link.broker_reads
        self.let_time_pass(0)

    # --- faults

    @rule(pause_s=PAUSES_S, broker=BROKERS, meanwhile=SOME_WRITES, then=SOME_WRITES)
    def fail_over(self, pause_s, broker, meanwhile, then=()):
        """The next broker comes after twice `pause_s` if the client writes in between."""
        self.link.disconnect(was_handed_over=self.has_handed_over)
        self.broker = None
        self.let_time_pass(pause_s)
        if meanwhile:
            self.write(meanwhile, 0)
            self.let_time_pass(pause_s)
        self.connect(broker)
        if then:
            self.answer(list(self.inbox), 0)
            self.write(then, 0)

    @rule(seconds=PAUSES_S)
    def let_time_pass(self, seconds):
        if self.broker and self.link.session.is_greeting and seconds:
            self.link.disturb()  # the new master is slow
        self.link.run_until(self.link.now + seconds)
        self.link.session.forget_unanswered(self.link.now)
        self.look()

    @rule()
    def restart_the_proxy(self):
        self.link.end(was_served=False)
        self.open_link(self.link.now + TICK_S)

    def heal(self):
        if self.broker != "master" or self.has_handed_over:
            self.fail_over(TICK_S, "master", [])
        self.link.broker_reads = True
        self.let_time_pass(0)
        self.answer_until_idle()
        while self.questions:
            self.reply()
        self.link.end(was_served=True)
        self.events.append(proxy.QueueRead(0, tuple(self.queue)))

    # --- helpers

    def frame(self, name):
        link, oneway = self.link, name.startswith("one-way")
        if name.endswith("send"):
            id = f"m{next(self.ids)}"
            return link.request("send", RequestCode.SEND_MESSAGE_V2, send_header("T", ""), id.encode(), ids=[id], oneway=oneway)[1]
        if name == "one-way commit" or (name == "members" and link.language == "GO"):  # Go must get no error for the members
            return link.request("query", RequestCode.UPDATE_CONSUMER_OFFSET, oneway=oneway)[1]
        opaque, frame = link.request(*REQUESTS[name])
        if name == "members" and self.member_since is not None and link.now < self.member_since + EXPIRES_S / 2:
            self.asked_members[opaque] = link.now
        return frame

    def connect(self, broker):
        self.broker, self.inbox, self.knows_the_member = broker, [], False
        self.has_handed_over, self.refuses = False, False
        self.link.connect(to_master=broker == "master", may_skip_pops=broker == "Apache's slave", is_shadow=broker == "shadow")
        self.look()

    def look(self):
        """Let both ends read. Returns the replies that the broker got."""
        link = self.link
        link.run_until(link.now + TICK_S)
        got = FrameDecoder().feed(link.take_for_broker())
        self.inbox += [one for one in got if not one.flag & FLAG_RESPONSE]
        for one in got if self.broker == "shadow" else ():
            is_held_pull = one.code == RequestCode.PULL_MESSAGE and bool(one.header(PullMessage).sys_flag & PULL_SUSPEND)
            self.events.append(proxy.ShadowRead(one.code == RequestCode.HEART_BEAT and not one.flag & FLAG_RESPONSE, is_held_pull))
        for one in link.to_client:
            if not one.flag & FLAG_RESPONSE:
                self.questions += [] if one.is_oneway else [(one, self.inbox)]
            elif one.opaque in self.asked_members and not one.code:
                self.events.append(proxy.MembersTold(self.asked_members[one.opaque], link.now, bool(one.body)))
        link.to_client.clear()
        if self.broker == "master" and link.broker_reads and not self.has_handed_over:
            link.settle()
        return [one for one in got if one.flag & FLAG_RESPONSE]

    def answer_until_idle(self):
        for _ in range(ROUNDS_MAX):
            if self.inbox:
                self.answer(list(self.inbox), 0)

    def answer(self, requests, cut):
        for request in requests:
            self.inbox.remove(request)
        self.link.from_broker(*in_two(b"".join(answer for one in requests if (answer := self.serve(one)) and not one.is_oneway), cut))
        self.look()

    def serve(self, request):
        if self.refuses:
            return encode_response(request, ResponseCode.SERVICE_NOT_AVAILABLE, {NOT_MASTER: "true"})
        if request.code == RequestCode.TRMQ_NONCE:
            is_apaches = self.broker == "Apache's slave"
            return encode_response(request, ResponseCode.REQUEST_CODE_NOT_SUPPORTED * is_apaches, {} if is_apaches else {NONCE: "1"})
        self.events.append(proxy.RequestServed(request.opaque))
        if request.code in SENDS and self.broker.endswith("slave"):
            return encode_response(request, ResponseCode.SERVICE_NOT_AVAILABLE, {NOT_MASTER: "true"})
        if request.code in SENDS:
            self.queue.append(bytes(request.body).decode())
            self.events.append(proxy.MessagesPulled((self.queue[-1],), self.link.now))  # of P-PXY-8, only the members are played here
            return encode_response(request, ResponseCode.SUCCESS, {"queueOffset": str(len(self.queue) - 1), "msgId": str(len(self.queue))})
        if request.code == RequestCode.HEART_BEAT:
            self.knows_the_member = True
            self.member_since = self.link.now if self.member_since is None else self.member_since
        return encode_response(request, ResponseCode.SUCCESS, body=b"c" * self.knows_the_member)
