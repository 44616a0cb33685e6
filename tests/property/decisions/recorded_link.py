"""One `RelaySession`, and the events of the page `proxy` that pass through it. The caller plays the brokers, and moves the bytes."""

from __future__ import annotations

from itertools import count
from unittest.mock import patch

from trmq import kernel
from trmq.relay.frames import FrameCutter
from trmq.relay.session import NO_POPS, RelaySession
from trmq.wire.codes import FLAG_RESPONSE, RequestCode
from trmq.wire.command import encode_request
from trmq.wire.frame import FrameDecoder
from trmq.wire.repeat import REPEATED
from trmq_specs import proxy
from trmq_specs.history import FaultBegan, NodeStopped

MASTERS = "m0", "m1"
GIVEN_UP = "has found no broker", "no broker has answered"
STEPS_MAX = 200
"""A session that always has a step due must break a clause, and not spin."""


class RecordedLink:
    """`events` and `opaques` may be shared with earlier links. Without `uses_kernel`, Python takes the frames that the kernel would."""

    def __init__(self, events, *, language, uses_kernel, now=0.0, opaques=None, send_timeout_s=proxy.TIMEOUT_S):
        self.events, self.language, self.now = events, language, now
        self.opaques = opaques or count(1)
        self.number = next(self.opaques)
        self._path = patch.object(kernel, "compiled", kernel.compiled and uses_kernel)
        self.session = RelaySession(lambda: self.leads_to_master, send_timeout_s)
        self.send_timeout_s = send_timeout_s
        self.reads = {}
        """By opaque: when the request came, and its client's timeout."""
        self._requests, self._answers = FrameCutter(), FrameCutter()
        self.leads_to_master, self.may_skip_pops, self.broker_reads = True, False, True
        self.lost_at, self.masters = now, 0
        """`lost_at` is None while there is a broker."""
        self.sends = {}
        """By opaque: the ids of the messages of a two-way send, and when it came."""
        self.to_broker, self.to_client = [], []
        """Bytes, and commands."""

    # --- the client

    def request(self, kind, code, fields=None, body=b"", *, ids=(), oneway=False):
        """Returns the opaque and the frame, which `from_client` must get at once."""
        opaque = next(self.opaques)
        timeout_s = {"send": self.send_timeout_s, "lock": proxy.LOCK_TIMEOUT_S}.get(kind, proxy.TIMEOUT_S)
        self.reads[opaque] = self.now, timeout_s
        self.events.append(proxy.RequestRead(opaque, kind, oneway, self.now, self.send_timeout_s))
        self.events += [proxy.TryBegan(id, -opaque if oneway else self.number, self.now) for id in ids]
        if not oneway:
            self.sends[opaque] = ids, self.now
        return opaque, encode_request(code, opaque, fields, body, language=self.language, oneway=oneway)

    def from_client(self, *reads):
        with self._path:
            for data in filter(None, reads):
                self.session.from_client(self._requests, data, self.now)
        self.run_until(self.now)

    # --- the broker

    def from_broker(self, *reads):
        with self._path:
            for data in filter(None, reads):
                self.session.from_broker(self._answers, data, expects_master=self.leads_to_master)
        self.run_until(self.now)

    @property
    def master(self):
        return MASTERS[self.masters % 2]

    def connect(self, *, to_master=True, may_skip_pops=False, is_shadow=False, **more):
        self.events.append(proxy.BrokerAwaited(self.lost_at, self.now))
        self.lost_at, self.leads_to_master, self.may_skip_pops, self.broker_reads = None, to_master, may_skip_pops, True
        if to_master:
            self.masters += 1
            self.events.append(proxy.MasterListed(self.now, self.master))
        else:
            self.disturb()
        self.session.connected(self.now, is_shadow=is_shadow, **more)
        self.run_until(self.now)

    def disconnect(self, *, was_handed_over=False):
        if not was_handed_over:
            self.events.append(NodeStopped(self.master, "kill", self.now))
        self.session.disconnected()
        self.lost_at, self._answers = self.now, FrameCutter()
        self.to_broker.clear()
        self.run_until(self.now)

    def end(self, *, was_served):
        self.disturb()
        self.session.end("the proxy is stopping")
        self.run_until(self.now)
        self.events.append(proxy.LinkEnded(was_served, self.session.size))

    # --- the periods of P-PXY-5

    def settle(self):
        """Call it while a master serves. A period begins if no request is on its way."""
        if not (self.session.awaits_answers or self.session.has_waiting or self.session.is_greeting):
            self.events.append(proxy.GroupSettled(self.now, "a", self.master, (*MASTERS, "proxy")))

    def disturb(self):
        """A fault that is no failover ends the period."""
        self.events.append(FaultBegan("proxy", "slow", self.now))

    # --- time

    def run_until(self, end):
        """Take each step when it is due, as `KeptLink` does."""
        self._record_output()
        for _ in range(STEPS_MAX):
            if (due := self.session.next_step_at(broker_reads=self.broker_reads)) > end:
                break
            self.now = max(self.now, due)
            self.session.step(self.now, broker_reads=self.broker_reads)
            self._record_output()
        self.now = end

    def _record_output(self):
        session = self.session
        for command in FrameDecoder().feed(data := b"".join(session.to_broker)):
            if not command.flag & FLAG_RESPONSE and command.code != RequestCode.TRMQ_NONCE:
                self.events.append(proxy.RequestPassedOn(command.opaque, (command.remark or "").startswith(REPEATED), self.may_skip_pops))
                ids, read_at = self.sends.get(command.opaque, ((), 0))
                self.events += [proxy.SendPassedOn(id, read_at, self.now, self.send_timeout_s) for id in ids]
        if self.lost_at is None:
            self.to_broker.append(data)
        for command in FrameDecoder().feed(b"".join(session.to_client)):
            self.to_client.append(command)
            if command.flag & FLAG_RESPONSE:
                self._record_answer(command)
        session.to_broker.clear()
        session.to_client.clear()

    def _record_answer(self, answer):
        self.events.append(proxy.AnswerPassedOn(answer.opaque, self.now))
        if any(text in (answer.remark or "") for text in GIVEN_UP) and not self.session.client_has_left:
            read_at, timeout_s = self.reads[answer.opaque]
            self.events.append(proxy.RequestGivenUp(self.now - read_at, timeout_s))
        if answer.remark == NO_POPS:
            self.events.append(proxy.PopRefused(self.may_skip_pops))
        ids, began = self.sends.get(answer.opaque, ((), 0))
        for place, id in enumerate(ids):
            if answer.code:
                self.events.append(proxy.TryEnded(id, began, self.now, None, f"{answer.code}: {answer.remark}"))
            else:
                self.events.append(proxy.TryEnded(id, began, self.now, int(answer.ext["queueOffset"]) + place))

    def take_for_broker(self):
        data = b"".join(self.to_broker)
        self.to_broker.clear()
        return data
