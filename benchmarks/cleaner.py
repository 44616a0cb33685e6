"""How long retention holds up a send at a broker with 50,000 topics and 5,000 consumer groups.

    python benchmarks/cleaner.py [--topics 50000]

Each topic has an unread message in the oldest files, which is the most work that a round of the cleaner can have. One producer sends all
the time, and the table has its longest send in each phase. Then the broker is restarted, and must still have each unread message.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable

from shared.large_store import BODY, SHAPE, large_broker
from shared.pairs import OK, SEND, Connection, send_fields

import trmq.sync
from process.server import Server
from trmq.message import TRACE_TOPIC
from trmq.wire.codes import RequestCode

FILE_BYTES = 16 << 20
FILLER = bytes(20_000)
PAUSE_S = 0.005
ANY_HOUR = ";".join(map(str, range(24)))


def runtime(server: Server, key: str) -> int:
    return int(json.loads(server.ask(RequestCode.GET_BROKER_RUNTIME_INFO).body)["table"][key])


def longest_send(server: Server, name: str, is_over: Callable[[], bool]) -> None:
    """Send finished messages until the phase is over, and print a line about it."""
    began = time.monotonic()
    longest = 0.0
    with Connection(server.port) as connection:
        while not is_over():
            for _ in range(200):
                sent = time.monotonic()
                assert connection.call(SEND, send_fields(TRACE_TOPIC, 0, ""), FILLER)[0] == OK
                longest = max(longest, time.monotonic() - sent)
                time.sleep(PAUSE_S)
    print(f"| {name} | {time.monotonic() - began:.0f} s | {longest * 1000:.0f} ms |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--topics", type=int, default=50_000)
    topics = parser.parse_args().topics
    with large_broker(topics, topics // 10, mappedFileSizeCommitLog=FILE_BYTES) as server:
        with Connection(server.port) as connection:
            for number in range(topics):
                assert connection.call(SEND, send_fields(f"topic{number}", 0, SHAPE.encoded()), BODY)[0] == OK
        print("| phase | duration | longest send |\n| --- | ---: | ---: |")
        until = time.monotonic() + 90
        longest_send(server, "the broker only measures who keeps the log", lambda: time.monotonic() > until)
        with trmq.sync.connect(server.name_server) as mq:
            (master,) = mq.admin.masters()
            mq.admin.update_broker_config(master.address, {"fileReservedTime": "0", "deleteWhen": ANY_HOUR})
        for name in "it carries the unread messages forward", "it carries them again":
            end = runtime(server, "commitLogMaxOffset") + FILE_BYTES
            longest_send(server, name, lambda end=end: runtime(server, "commitLogMinOffset") > end)
        server.end()
        began = time.monotonic()
        server.start()
        print(f"\nThe next start took {time.monotonic() - began:.1f} s.")
        assert runtime(server, "trmqCarried") == topics


if __name__ == "__main__":
    main()
