"""A console as a real process, requests to it, and a browser."""

import json
import subprocess
import sys
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

import trmq
from process.rig.processes import ServerProcess
from process.server import SMALL_STORE_ENV
from support.waiting import wait_until

PATIENCE_S = 90
ROOT = trmq.Credentials("root", "root-secret")
AS_ROOT = {"TRMQ_ACCESS_KEY": "root", "TRMQ_SECRET_KEY": "root-secret"}
ACCESS = {
    "authenticationEnabled": "true",
    "authorizationEnabled": "true",
    "innerClientAuthenticationCredentials": '{"accessKey":"root","secretKey":"root-secret"}',
    "consoleLoginRequired": "false",
}
MARKUP = "<img/src=x/onerror=alert(1)><script>alert(2)</script>{name}$&"
OFFLINE = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"]
IMPATIENT = (
    "-c",
    "import runpy, trmq.cluster_ops.survey.causes as c; c.STUCK_MS, c.TURNS_MIN = 1, 0; runpy.run_module('trmq', run_name='__main__')",
)
"""A `program` that calls a queue stuck without waiting for a minute."""


class Console:
    def __init__(self, server):
        self.process = server.process
        self.url = server.line("http://").split()[-1]
        self.address = self.url.removeprefix("http://")

    def request(self, path, body=None, headers=None):
        with closing(HTTPConnection(self.address, timeout=PATIENCE_S)) as connection:
            connection.request("GET" if body is None else "POST", path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read()

    def ask(self, path, token="", /, **body):
        """The status and the JSON of an API request."""
        status, text = self.request(f"/api/{path}", json.dumps(body) if body else None, {"X-Trmq-Console": "1", "X-Trmq-Login": token})
        return status, json.loads(text)

    def ok(self, path, token="", /, **body):
        status, answer = self.ask(path, token, **body)
        assert status == 200, answer
        return answer

    def until(self, path, test):
        return wait_until(lambda: test(self.ok(path)), f"{path} shows it", PATIENCE_S, despite=())

    def brokers_up(self, count):
        self.until("overview", lambda seen: sum(one["alive"] for group in seen["brokers"] for one in group["members"]) == count)


@contextmanager
def command(*words, program=("-m", "trmq"), **variables):
    """Run a command that starts a console."""
    line = [sys.executable, *program, *map(str, words), "--console-port", "0"]
    with TemporaryDirectory() as folder:
        server = ServerProcess(line, Path(folder), variables, inherited=SMALL_STORE_ENV)
        server.start(stdin=subprocess.PIPE, stderr=None)
        try:
            yield Console(server)
        finally:
            server.end(seconds=PATIENCE_S)


def console_of(namesrv, *words, **variables):
    return command("console", "-n", namesrv, "--end-with", "stdin", *words, **variables)


@contextmanager
def chromium(path):
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright, closing(playwright.chromium.launch(executable_path=path, args=OFFLINE)) as browser:
        yield browser


def click(within, name, role="button"):
    within.get_by_role(role, name=name, exact=True).first.click()


def log_in(within, user, password):
    within.get_by_label("User").fill(user)
    within.get_by_label("Password").fill(password)
    click(within, "Log in")


def make_dead_letters(mq, name, bodies, reason="no stock"):
    """`name` is the topic and the group."""
    for topic in (name, f"%RETRY%{name}"):
        mq.admin.create_topic(topic, queues=1)
    with mq.producer() as producer, mq.consumer(name, group=name, from_where="first") as consumer:
        for body in bodies:
            producer.send(name, body)
            next(consumer).nack(delay_level=-1, reason=reason)
        wait_until(lambda: mq.admin.dead_letters(name) == len(bodies), "the messages are dead letters", PATIENCE_S)
        letters = mq.admin.dead_letters_of(name)
        first = next(letters)
        wait_until(lambda: letters.resend(first, dry_run=True).outcome == "would resend", "the group reads its retry topic", PATIENCE_S)


def with_backlog(mq, name, consumed, stored):
    """`name` is the topic and the group. Each of `consumed` and `stored` has a number for each queue."""
    mq.admin.create_topic(name, queues=len(stored))
    mq.admin.create_group(name)
    queues = mq.admin.route(name).publish
    with mq.producer() as producer, mq.reader(name, group=name) as reader:
        for queue, count in zip(queues, stored, strict=True):
            for number in range(count):
                producer.send(name, b"%d" % number, queue=queue)
        reader.commit(dict(zip(queues, consumed, strict=True)))


def offsets_of(mq, name):
    return [one.consumer_offset for one in mq.admin.progress(name, name)]


def add_shop(mq):
    """A user with rights on one of two topics, and none on the cluster."""
    for topic in ("orders", "salaries"):
        mq.admin.create_topic(topic, queues=1)
    mq.admin.access.create_user("shop", "s3cret")
    mq.admin.access.allow("shop", "Topic:orders", "Pub", "Sub", "Get")
