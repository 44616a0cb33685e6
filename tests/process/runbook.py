"""Test rig for the runbooks of docs/tasks: a group of real brokers, the commands as the pages have them, and an application."""

from __future__ import annotations

import json
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import trio

import trmq
from process.rig.ports import free_port, free_ports
from process.server import Command
from support.manual_pages import section
from support.waiting import COMMAND_PAUSE_S, wait_until

from .server import SMALL_STORE_ENV
from .server import trmq as command

WAIT_S = 120
KEYS = {"mappedFileSizeCommitLog": 1 << 20, "flushConsumerOffsetInterval": 200, "slaveTimeout": 30_000, "voterElectionTimeoutMs": 3000}
PAGES = {
    "Upgrade without downtime": "tasks/upgrade.md",
    "Back up": "tasks/backup.md",
    "Restore": "tasks/backup.md",
    "Replace a dead broker": "tasks/replace-broker.md",
}


class Site:
    """Group "a", with the brokers n0, n1 and so on. `mode` is vote, controller or manual. Applications connect to `entrance`."""

    def __init__(self, folder, mode, *, proxy=False):
        self.folder, self.running, self.boot_lines = folder, {}, {}
        self.brokers = ["n0", "n1", "n2"][: 3 if mode == "vote" else 2]
        ports = free_ports(8)
        names, controller, *votes = ports[:5]
        self.namesrv, self.ports = f"127.0.0.1:{names}", dict(zip(self.brokers, ports[5:], strict=False))
        self.words = {"names": ["namesrv", "--set", f"listenPort={names}"]}
        if mode == "controller":
            self.words["controller"] = ["controller", "--peers", f"n0-127.0.0.1:{controller}"]
        for number, name in enumerate(self.brokers):
            role = {
                "vote": ["--voter", name, "--voters", ";".join(f"n{at}-127.0.0.1:{port}" for at, port in enumerate(votes))],
                "controller": ["--controller", f"127.0.0.1:{controller}"],
                "manual": ["--role", "slave" if number else "sync_master", "--broker-id", number],
            }[mode]
            ports = "--listen-port", self.ports[name], "--set", f"haListenPort={self.ports[name] + 1}"
            self.words[name] = ["serve", "--broker-name", "a", "-n", self.namesrv, *ports, *role]
        self.entrance = self.namesrv
        if proxy:
            port = free_port(above=30)  # for the group's block of ports
            self.words["proxy"] = ["proxy", "--namesrv", self.namesrv, "--remoting-port", port]
            self.entrance = f"127.0.0.1:{port}"

    def start(self, *names, source=None):
        """`source` is the folder with the package of another release."""
        env = SMALL_STORE_ENV | {f"TRMQ_{key}": str(value) for key, value in KEYS.items()}
        for name in names:
            store = [] if name == "proxy" else ["--store", self.folder / name]
            self.running[name] = server = Command(self.folder / "logs" / name, *self.words[name], *store, env=env)
            if source:
                server.use_checkout(source)
            server.start()
        for name in names:
            self.boot_lines[name] = self.running[name].line()

    def stop(self, *names, how=signal.SIGKILL):
        for name in names:
            self.running[name].send_signal(how)
        for name in names:
            assert self.running[name].exit_code(WAIT_S) == 0 or how == signal.SIGKILL
            del self.running[name]

    def destroy(self, *names):
        self.stop(*names)
        for name in names:
            (self.folder / name).rename(self.folder / f"lost-{name}-{len(list(self.folder.iterdir()))}")

    def close(self):
        self.stop(*self.running)

    def step(self, heading, number, *more, nth=0, **values):
        """Run the `nth` command of a numbered step. `values` replace its words in capitals."""
        text = section(PAGES[heading], heading)
        words = re.findall(r"`trmq ([^`]+)`", re.split(r"\n\d\. ", text)[number])[nth].split()
        return command(*(values.get(word, word) for word in words), *more, env={"NAMESRV_ADDR": self.namesrv}, seconds=WAIT_S)

    def repeat(self, *step, **values):
        def succeeds():
            done = self.step(*step, **values)
            print(done.out + done.err if done.code else "", end="")
            return None if done.code else done

        return wait_until(succeeds, f"step {step} succeeds", WAIT_S, pause=COMMAND_PAUSE_S)

    def master(self):
        """Waits until the group is whole."""
        (group,) = json.loads(self.repeat("Back up", 1, "--check", "-o", "json").out)
        return next(name for name in self.brokers if self.address(name) == group["members"][0]["address"])

    def wait_for_version(self, version):
        """Wait until an application reaches all brokers, and each has this version."""

        def all_have_it():
            listed = command("cluster", "list", "-n", self.entrance, "-o", "json").out
            return listed.count(f'"trmq {version}"') == len(self.brokers)

        wait_until(all_have_it, f"all brokers run {version}", WAIT_S, pause=COMMAND_PAUSE_S)

    def address(self, name):
        return f"127.0.0.1:{self.ports[name]}"


def order(number):
    return {"body": b"%9d" % number * 30, "tag": f"t{number % 3}", "keys": [f"order-{number}"], "properties": {"city": f"Köln {number}"}}


def number_of(message):
    number = int(message.body[:9])
    properties = {"city": message.properties["city"]}
    assert {"body": message.body, "tag": message.tag, "keys": list(message.keys), "properties": properties} == order(number)
    return number


class Shop:
    """Four producers of the topic orders, and a consumer of the group billing. The lists have the numbers of messages."""

    def __init__(self, namesrv):
        self.namesrv, self.acked, self.failed, self.consumed = namesrv, [], [], []
        self._numbers, self._stop = count(), threading.Event()

    @contextmanager
    def running(self):
        with ThreadPoolExecutor(1) as pool:
            self._task = pool.submit(trio.run, self._run)
            try:
                yield self
            finally:
                self._stop.set()
            self._task.result()

    def wait(self, done, what):
        wait_until(lambda: self._task.result() if self._task.done() else done(), what, WAIT_S, despite=())

    def sells(self, more=500):
        goal = len(self.acked) + more
        self.wait(lambda: len(self.acked) >= goal, f"{more} more sends succeed")

    def consumes(self, numbers):
        self.wait(lambda: not numbers.difference(self.consumed), "the group gets each message")

    def stored(self):
        with trmq.sync.connect(self.namesrv) as mq, mq.reader("orders") as reader:
            found = set()
            for queue, end in [(queue, reader.max_offset(queue)) for queue in reader.queues()]:
                while reader.position(queue) < end:
                    some = reader.getmany(1000, timeout=WAIT_S, queues=[queue])
                    assert some
                    found.update(map(number_of, some))
            return found

    async def _run(self):
        async with trmq.connect(self.namesrv) as mq:
            await mq.admin.create_topic("orders", queues=4)
            await mq.admin.create_group("billing", retryMaxTimes=5)
            async with mq.producer(timeout=30) as producer, trio.open_nursery() as nursery:
                nursery.start_soon(self._consume, mq)
                for _ in range(4):
                    nursery.start_soon(self._produce, producer)
                await trio.to_thread.run_sync(self._stop.wait, abandon_on_cancel=True)
                nursery.cancel_scope.cancel()

    async def _produce(self, producer):
        for number in self._numbers:
            try:
                outcome = (await producer.send("orders", **order(number))).status.name
            except trmq.TrmqError as error:
                outcome = str(error)
            self.acked.append(number) if outcome == "SEND_OK" else self.failed.append(outcome)
            await trio.sleep(0.004)  # the rate of the load

    async def _consume(self, mq):
        async with mq.consumer("orders", group="billing", from_where="first") as consumer:
            async for message in consumer:
                self.consumed.append(number_of(message))
                await message.ack()


class BusyShop(Shop):
    """It also sends timers of 5 s, and creates topics with three queues."""

    def __init__(self, namesrv):
        super().__init__(namesrv)
        self.timers, self.topics = [], []

    async def _consume(self, mq):
        async with mq.producer(timeout=30) as producer, trio.open_nursery() as nursery:
            nursery.start_soon(super()._consume, mq)
            for number in self._numbers:
                with suppress(trmq.TrmqError):
                    if (await producer.send("orders", delay=5, **order(number))).status.name == "SEND_OK":
                        self.timers.append(number)
                        self.acked.append(number)
                with suppress(trmq.TrmqError):
                    await mq.admin.create_topic(f"topic-{number}", queues=3)
                    self.topics.append(f"topic-{number}")
                await trio.sleep(0.1)  # the rate of the load
