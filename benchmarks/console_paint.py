"""The time until the console's pages show their data, in Chromium with an empty cache, and what that costs a producer.

    python benchmarks/console_paint.py [--topics 1000] [--groups 1000] [--runs 5]

Each group has offsets and a lag in one topic of four queues. A page's time runs from the start of the navigation to the end of the first
frame that has its data. The broker, the console and the producer are processes of their own. The producer sends one message a millisecond.

A browser takes all cores of a small machine, which delays sends too. So the second table repeats each page's requests without one. Its
row without a console shows the delays of the machine.
"""

import argparse
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from select import select
from statistics import median

from shared.pairs import OK, Connection, create_topic, send
from shared.sides import Kind, prepared

from host.console.rig import chromium, console_of

QUEUES, CREATE_GROUP, COMMIT = 4, 200, 15
SAMPLES_S = 8.0
"""The console samples topics and groups in this time, unless a sample takes more than half a second."""
PAGES = {
    "overview": ".halves tbody tr",
    "topics": "tbody tr",
    "groups": "tbody tr",
    "topic?name=topic-0": "tbody tr",
    "group?name=group-0": "tbody tr",
    "messages?topic=topic-0": "tbody tr",
    "messages?by=offset&topic=topic-0&queue=0&offset=0": "[data-state]",
    "dead-letters": ".card .empty",
    "timeline": ".events li",
}
WATCH = """window.painted = new Promise((resolve) => {
  const look = () => document.querySelector("%s") ? setTimeout(() => resolve(performance.now())) : requestAnimationFrame(look);
  requestAnimationFrame(look);
})"""


def fill(conn, topics, groups):
    create_topic(conn, "probe", 1)
    for number in range(topics):
        create_topic(conn, f"topic-{number}", QUEUES)
        for queue in 2 * list(range(QUEUES)):
            assert send(conn, f"topic-{number}", queue) == OK
    for number in range(groups):
        assert conn.call(CREATE_GROUP, {}, b'{"groupName":"group-%d"}' % number)[0] == OK
        for queue in range(QUEUES):
            fields = {"consumerGroup": f"group-{number}", "topic": f"topic-{number % topics}", "queueId": str(queue), "commitOffset": "1"}
            assert conn.call(COMMIT, fields)[0] == OK


def produce(port):
    """Sends until its input ends. At each line of input, it prints the slowest send since the last one."""
    slowest = 0.0
    with Connection(port) as conn:
        while True:
            began = time.perf_counter()
            assert send(conn, "probe") == OK
            slowest = max(slowest, time.perf_counter() - began)
            if select([sys.stdin], [], [], 0.001)[0]:
                if not sys.stdin.readline():
                    return
                print(slowest * 1000, flush=True)
                slowest = 0.0


@contextmanager
def producer(port):
    """Gives a function that runs some work, and returns its result and the slowest send meanwhile, in ms."""
    line = [sys.executable, __file__, "--produce", str(port)]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def slowest():
            print(file=process.stdin, flush=True)
            return float(process.stdout.readline())

        def during(work):
            slowest()
            return work(), slowest()

        yield during


def paint_ms(browser, url, selector, requests):
    with browser.new_page() as page:
        page.on("request", lambda one: "/api/" in one.url and requests.add((one.url.partition("/api/")[2], one.post_data)))
        page.add_init_script(WATCH % selector)
        page.goto(url)
        return page.evaluate("window.painted")


def repeat(console, requests, runs):
    for path, body in runs * list(requests):
        assert console.request(f"/api/{path}", body, {"X-Trmq-Console": "1"})[0] == 200


def idle(during, runs):
    return ", ".join(f"{during(partial(time.sleep, SAMPLES_S))[1]:.1f}" for _ in range(runs)) + " ms"


def measure(console, during, path, runs):
    requests = {name: set() for name in PAGES}
    print(f"| Page | Median | Slowest of {runs} | Slowest send, with the browser on this machine |\n| --- | --- | --- | --- |")
    with chromium(path) as browser:
        for name, selector in PAGES.items():
            paint = partial(paint_ms, browser, f"{console.url}/#{name}", selector, requests[name])
            times, sends = zip(*(during(paint) for _ in range(runs)), strict=True)
            print(f"| {name} | {median(times):.0f} ms | {max(times):.0f} ms | {max(sends):.1f} ms |", flush=True)
    print("\n| Without a browser | Slowest send |\n| --- | --- |")
    time.sleep(3)  # the browser's processes end
    print(f"| the console's own samples | {idle(during, runs)} |")
    for name in PAGES:
        print(f"| the requests of {name} | {during(partial(repeat, console, requests[name], runs))[1]:.1f} ms |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--topics", type=int, default=1000)
    parser.add_argument("--groups", type=int, default=1000)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--produce", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.produce:
        return produce(options.produce)
    path = shutil.which("chromium") or shutil.which("chromium-browser") or sys.exit("chromium is not on PATH: install it")
    with ExitStack() as stack:
        cluster = stack.enter_context(prepared(Kind("trmq", sys.executable), "single", {})).start()
        fill(stack.enter_context(Connection(cluster.port)), options.topics, options.groups)
        time.sleep(15)  # the broker writes its new queues and tables
        during = stack.enter_context(producer(cluster.port))
        print(f"{options.topics:,} topics and {options.groups:,} groups\n")
        with console_of(cluster.name_server) as console:
            console.until("overview", lambda seen: seen["topics"] >= options.topics and seen["groups"] >= options.groups)
            measure(console, during, path, options.runs)
        print(f"| no console | {idle(during, options.runs)} |")
    return None


if __name__ == "__main__":
    main()
