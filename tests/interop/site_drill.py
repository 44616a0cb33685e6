"""The drill of docs/tasks/standby-site.md, under applications in Java and Go with default settings. Prints a line for each round.

    PYTHONPATH=tests python -m interop.site_drill [--switches 10] [--losses 10] [--untimed]

In a planned switch no send may fail, and no message may be missed, stored twice or out of order. Offsets, timers, open transactions and
users must go along.

In a loss, the link between the sites goes silent, the main site acknowledges some more messages, and then it dies. Each broker group must
take sends within 10 s of the start of the command. What the new masters lack must be newer than the printed moment, and must come back
with the old site. The consumers must get each acknowledged message.

After a finding the run goes on if it can. It then keeps its stores and logs, and a transcript of the commands.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from datetime import datetime
from ipaddress import IPv4Address
from pathlib import Path

from process.rig.ports import LOOPBACK
from process.rig.processes import START_S
from support.waiting import NotInTime, now_ms, wait_until
from trmq.errors import TrmqError

from . import jvm, network
from .applications import EveryWay, Send, program
from .site_ledger import Entry, Ledger
from .sites import GROUPS, PROXY_PORTS, Sites
from .stores import Log
from .unnoticed_judge import POLL_S, Finding, Unnoticed
from .unnoticed_secure import USER

CLIENTS = ("java-5", "go")
PAUSE_MS = 400
SERVES_MS = 10_000
MOMENT_AGE_MS = 10_000
"""A moment long before the cut would be true, but of no use."""
DELIVERY_S = 70
"""A consumer whose offset was moved back may need two of its client's periods."""
TOPICS = {"sync": "plain", "async": "plain", "batch": "plain", "selector": "ordered"}
"""The ways whose acknowledgement says that the message is in its topic."""


class Drill(Unnoticed):
    """The switches must come before the losses, after which a message may be stored twice."""

    def __init__(self, sites: Sites, ledger: Ledger, applications: Sequence[EveryWay]) -> None:
        super().__init__(sites, applications)
        self.sites, self.ledger = sites, ledger
        self._groups = {broker.port: broker.group for broker in sites.brokers}

    # --- a planned switch

    def switch(self) -> None:
        self._round += 1
        sites, began = self.sites, now_ms()
        dry_run, switch, check = sites.steps("switch.sh")
        sites.run(dry_run)
        deposit = self.ledger.deposit(self._round)
        asked = now_ms()
        sites.run(switch)
        done = now_ms()
        sites.swap()
        sites.run(check)
        with self._reporting("left behind"):
            self.ledger.collect(deposit)
        self._wait_for_acks(done)
        self._judge_switches()
        sends = list(self._sends(began))
        self.outages[self._round] = max(send.ended - send.began for send in sends if not send.key.startswith("request"))
        self._say(
            began,
            f"switch to {sites.main.name} in {_seconds(done - asked)}",
            f"{sum(not send.ok for send in sends)} of {len(sends)} sends failed, the slowest took {self.outages[self._round]} ms",
            f"{sum(due > done for due in self.ledger.timers.values())} timers were open",
        )

    def _judge_switches(self) -> None:
        until = now_ms()
        self._find_missed(self._judged_ms, until, with_oneway=True)
        self._find_copies()
        self._report("not stored", "the applications", [str(entry) for entry in self._unstored(self._warm_ms, until)])
        for one in self.applications:
            self._judge(one, self._warm_ms)
        self._judged_ms = until

    # --- the loss of a site

    def loss(self) -> None:
        self._round += 1
        sites, began = self.sites, now_ms()
        (force,) = sites.steps("force.sh")
        sites.cut_link()
        cut = now_ms()
        stranded = self.ledger.write(f"stranded-{self._round}")
        for one in self.applications:
            self._wait(lambda one=one: any(send.began > cut for send in one.read().acked("sync", cut)), f"{one.name} sends after the cut")
        sites.lose_main()
        asked = now_ms()
        output = sites.run([*force, "--yes"])
        done = now_ms()
        sites.swap()
        served = {group: self._wait_for_first_ack(group, asked) - asked for group in GROUPS}
        self._report("late", "the sends", [f"{group} after {ms} ms" for group, ms in served.items() if ms > SERVES_MS])

        moments = {group: _moment(output, group) for group in GROUPS}
        lost = [*stranded, *self._unstored(self._warm_ms, asked)]
        self._judge_moments(moments, lost, cut)
        self._report("not cut off", "the ledger", sorted({entry.key for entry in stranded} & self.ledger.read().keys()))
        self._find_missed(self._judged_ms, min(moments.values()))

        counted = self._bring_back(stranded)
        resent = now_ms()
        self._report("not sent again", "the applications", [str(entry) for entry in self._unstored(self._warm_ms, resent)])
        self._wait_for_acks(done)
        until = now_ms()
        self._find_missed(self._judged_ms, until)
        self._judged_ms = until
        firsts = {one.name: next((send.ended for send in one.acked("sync", done)), until) - asked for one in self.applications}
        self._say(
            began,
            f"loss of {sites.standby.name}: first ack {_each(served)} after the start of the command, which took {_seconds(done - asked)}",
            f"next synchronous send {_each(firsts)}",
            f"moment {_each({group: cut - ms for group, ms in moments.items()})} before the cut",
            f"at least {len(lost)} messages were only there, the brokers counted {counted}",
            f"sent again after {_seconds(resent - asked)}",
        )

    def _wait_for_first_ack(self, group: str, since: int) -> int:
        """An offset id begins with the address of the broker that stored the message."""
        heirs = tuple(f"{int(IPv4Address(one.ip)):08X}{one.port:08X}" for one in self.sites.main.brokers if one.group == group)

        def first() -> int | None:
            return min((send.ended for send in self._sends(since) if send.ok and send.detail.upper().startswith(heirs)), default=None)

        return wait_until(first, f"{group} acknowledges a send in {self.sites.main.name}", pause=POLL_S)

    def _judge_moments(self, moments: dict[str, int], lost: list[Entry], cut: int) -> None:
        of_this_round = [entry for entry in lost if ("not sent again", "the applications", str(entry)) not in self._reported]
        for group, ms in moments.items():
            older = [f"{entry}, before {ms}" for entry in of_this_round if entry.group == group and entry.acked_ms < ms]
            self._report("lost before the moment", group, older)
            if cut - ms > MOMENT_AGE_MS:
                self._report("late" if ms else "no moment", group, [f"the moment is {ms}, and the cut was at {cut}"])

    def _bring_back(self, stranded: list[Entry]) -> dict[str, int]:
        """Returns the lost messages of each group, as the returned brokers count them."""
        sites, keys = self.sites, {entry.key for entry in stranded}
        counted = {}

        def have_counted() -> bool:
            for group in GROUPS:
                counted[group] = max(broker.state().lost_messages for broker in sites.standby.brokers if broker.group == group)
            return all(counted.values())

        def are_registered() -> bool:
            with self.ledger.connect() as mq:
                listed = {one.address for one in mq.admin.cluster(with_standbys=True) if one.standby}
            return all(broker.address in listed for broker in sites.standby.brokers)

        sites.bring_back()
        self._wait(are_registered, "the returned brokers are registered")
        self._wait(have_counted, "the returned brokers count their lost messages")
        for words in sites.steps("return.sh"):
            with self._reporting("refused"):
                sites.run(words)
        found = self.ledger.read()
        self._report("not sent again once", "the ledger", [f"{key} is there {found[key]} times" for key in sorted(keys) if found[key] != 1])
        return counted

    # --- both

    def finish(self, *, after_losses: bool) -> None:
        with self._reporting("left behind"):
            self.ledger.wait_for(set(self.ledger.timers))
        if not after_losses:
            self._judge_switches()
        self._report("ended", "the servers", [server.name for server in self.sites.servers if not server.running])
        self._report("traceback", "the servers", [server.name for server in self.sites.servers if "Traceback" in server.errors()])
        for one in self.applications:
            acked = sum(len(one.acked(way, self._warm_ms)) for way in one.ways)
            slowest = "{1} to {2} after {0:,} ms".format(*one.slowest(self._warm_ms))
            print(f"{one.name}: {acked:,} acknowledged, {one.redelivered:,} delivered again; the slowest was {slowest}")

    def _sends(self, since: int) -> Iterator[Send]:
        for one in map(EveryWay.read, self.applications):
            for way in one.ways:
                yield from one.acked(way, since) + one.failed(way, since)

    def _unstored(self, since: int, until: int) -> Iterator[Entry]:
        """The acknowledged messages that no master's log has. The consumers cannot tell: they may have got them from the lost site."""
        stored = {(record.topic, record.keys) for group in GROUPS for record in Log(self.sites.wait_for_master(group).store).records}
        for one in map(EveryWay.read, self.applications):
            for way, kind in TOPICS.items():
                for send in one.acked(way, since):
                    if send.ended <= until and (f"{one.name}-{kind}", send.key) not in stored:
                        yield Entry(f"{one.name} {send.key}", self._groups[send.port], send.ended)

    def _find_missed(self, since: int, until: int, *, with_oneway: bool = False) -> None:
        """Waits for the delivery of the messages that were acknowledged within this time."""

        def missed() -> dict[str, list[str]]:
            found: dict[str, list[str]] = {}
            for one in map(EveryWay.read, self.applications):
                for consumer in one.consumers:
                    for send in one.lacks(consumer, self._warm_ms, until):
                        way = send.key.partition("-")[0]
                        if send.ended >= since and (with_oneway or way != "oneway"):
                            found.setdefault(f"{one.name} {consumer} {way}", []).append(str(send))
            return found

        # A second look after a successful wait could find a send that its client has only just printed, and that is still on its way.
        try:
            wait_until(lambda: not missed(), "the consumers have all messages", DELIVERY_S, 0.2)
        except NotInTime:
            for who, cases in missed().items():
                self._report("missed", who, cases)

    @contextmanager
    def _reporting(self, kind: str) -> Iterator[None]:
        try:
            yield
        except (AssertionError, TrmqError) as error:
            self._report(kind, f"round {self._round}", [repr(error)])

    def _say(self, began: int, *parts: str) -> None:
        line = f"{self._round}. {'; '.join(parts)}; the round took {_seconds(now_ms() - began)}"
        self.sites.note(line)
        print(line, flush=True)


def _moment(output: str, group: str) -> int:
    """In ms; 0 if the command has printed none."""
    found = re.search(rf"^{group}: messages acknowledged after (\S+) may be lost", output, re.MULTILINE)
    return round(datetime.fromisoformat(found[1]).timestamp() * 1000) if found else 0


def _seconds(ms: int) -> str:
    return f"{ms / 1000:.1f} s"


def _each(times: dict[str, int]) -> str:
    return ", ".join(f"{name} {_seconds(ms)}" for name, ms in times.items())


def prepare(sites: Sites, ledger: Ledger) -> None:
    with ledger.connect() as mq:
        for client, group in zip(CLIENTS, GROUPS, strict=True):
            mq.admin.create_topic(f"{client}-ordered", queues=1, broker=sites.wait_for_master(group).address)
            mq.admin.create_topic(f"{client}-requests", queues=1)
            mq.admin.create_topic(f"{client}-plain", queues=2)
        mq.admin.access.create_user(*USER)
        mq.admin.access.allow(USER[0], "Topic:*", "Pub", "Sub")
        mq.admin.access.allow(USER[0], "Group:*", "Sub")


def play(sites: Sites, folder: Path, options: argparse.Namespace) -> list[Finding]:
    began = now_ms()
    sites.start()
    print(f"the sites serve after {_seconds(now_ms() - began)}", flush=True)
    ledger = Ledger(sites)
    prepare(sites, ledger)
    with ExitStack() as stack:
        applications = []
        for client, port in zip(CLIENTS, PROXY_PORTS, strict=True):
            one = stack.enter_context(closing(EveryWay(client, f"{LOOPBACK}:{port}", folder / client, PAUSE_MS, USER)))
            wait_until(lambda one=one: one.read().sends, f"{client} has started", START_S)  # together they would time out
            applications.append(one)
        drill = Drill(sites, ledger, applications)
        try:
            drill.begin()
            print(f"the applications are warm after {_seconds(now_ms() - began)}", flush=True)
            for step in [drill.switch] * options.switches + [drill.loss] * options.losses:
                step()
            drill.finish(after_losses=options.losses > 0)
        except Exception:
            for one in applications:
                print(f"--- the last sends of {one.name}", *(str(sends[-1:])[:400] for sends in one.sends.values()), sep="\n")
            raise
    return [finding for finding in drill.findings if not (options.untimed and drill.depends_on_speed(finding))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--switches", type=int, default=10)
    parser.add_argument("--losses", type=int, default=10)
    parser.add_argument("--untimed", action="store_true", help="only print the findings that a busy machine can cause")
    options = parser.parse_args()
    if not jvm.available() or not network.can_delay():
        parser.error(network.NO_DELAY if jvm.available() else jvm.MISSING)
    for client in CLIENTS:
        program(client)
    network.enter()
    folder = Path(tempfile.mkdtemp(prefix="sites-"))
    print(f"stores, logs and the transcript are in {folder}", flush=True)
    with closing(network.Network([])) as net, closing(Sites(folder, net)) as sites:
        try:
            failure = "\n".join(map(str, play(sites, folder, options)))
        except Exception:
            failure = traceback.format_exc()
        if failure:
            print(sites.describe(), flush=True)
            sys.exit(f"FAILED, see {folder}:\n{failure}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
