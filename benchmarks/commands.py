"""What the commands of `trmq` cost at a large broker, and how long they leave a terminal silent.

    python benchmarks/commands.py sizes [--topics 50000] [--only WORD]
    python benchmarks/commands.py resend [--letters 100000] [--retries 0] [--kill]

`sizes` runs each command once at a broker with a tenth of the topics, and once at a broker with all. For each ten topics there is a group,
and 200 messages and 2 dead letters in one topic and one group. It prints the seconds of CPU in the command and in the server, which is
the large broker with its name server. A cost that grows like the data has a ratio of at most 10. Standard error is a terminal, and standard
output a file. "Silent" is the longest time in which the command has shown nothing on the terminal.

`resend` times `trmq dlq resend`, and then checks that each dead letter has exactly one copy. With `--kill`, the command gets SIGKILL
halfway, and is repeated. The repeat waits up to a minute for the locks of the killed run. `--retries 16` also stores the retries of each
message. The search for an earlier copy has to read them.
"""

from __future__ import annotations

import argparse
import json
import os
import pty
import select
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import pairwise
from typing import NamedTuple

from shared.large_store import DEAD, RETRIES, bury, empty_broker, fill, large_broker
from shared.pairs import Connection, messages_in
from shared.process_usage import cpu_of

import trmq.sync
from process.rig.processes import TRMQ
from process.server import CLEAN_ENV, Server

COMMANDS = """
topic list
topic list --all -o json
topic show orders
topic create new
topic limit topic99 100
group list
group show billing
group create new
group limit new 100
group pause new
group resume new
group reset billing orders earliest --yes
group clone billing new orders --yes
message get --topic orders --queue 0 --offset 7
message query orders none -o json
message timers orders
message transactions orders
dlq list billing
dlq export billing
dlq resend billing --yes
consume orders --peek
produce new --quiet
cluster list
cluster export
cluster diff changed.json
cluster apply changed.json --delete
ha status
verify --duration 1
bench --seconds 1
config set defaultQueryMaxNum=50
topic purge orders --yes
topic delete orders --yes
group delete billing --yes
store check store
store backup store backup
store restore backup restored
store forget restored index --yes
cluster add b --route-seconds 1
cluster drain b --route-seconds 1
""".strip().splitlines()
CHANGED = 0.02
"""`cluster apply` creates this share of the topics and groups, and deletes as many."""


class Cost(NamedTuple):
    """The seconds that one run of a command has taken."""

    command_cpu: float
    server_cpu: float
    wall: float
    silent: float


def run(server: Server, line: str, should_kill: Callable[[], bool] = lambda: False) -> Cost:
    """Run a command in the server's folder. It reads the file `input`, and writes the file `output`."""
    screen, terminal = pty.openpty()
    (server.folder / "input").touch()
    server_before = cpu_of(server.pid)
    moments = [time.monotonic()]
    shown = b""
    with open(server.folder / "input") as given, open(server.folder / "output", "w") as output:
        env = CLEAN_ENV | {"NAMESRV_ADDR": server.name_server}
        command = subprocess.Popen([*TRMQ, *line.split()], stdin=given, stdout=output, stderr=terminal, cwd=server.folder, env=env)
    os.close(terminal)
    with suppress(OSError), open(screen, "rb", buffering=0) as reading:  # the read fails when the command has ended
        while not should_kill():
            if select.select([reading], [], [], 0.1)[0]:
                shown += reading.read(1 << 16)
                moments.append(time.monotonic())
        command.kill()
    _, status, usage = os.wait4(command.pid, 0)
    moments.append(time.monotonic())
    command.returncode = os.waitstatus_to_exitcode(status)
    assert command.returncode in (0, 4) or should_kill(), f"trmq {line}: {shown[-500:].decode(errors='replace')}"
    silent = max(later - earlier for earlier, later in pairwise(moments))
    return Cost(usage.ru_utime + usage.ru_stime, cpu_of(server.pid) - server_before, moments[-1] - moments[0], silent)


def write_changes(server: Server) -> None:
    """Write `changed.json`: the cluster's definitions, in which some topics and groups have other names."""
    run(server, "cluster export")
    definitions = json.loads((server.folder / "output").read_text())
    for kind in "topic", "group":
        section = definitions[f"{kind}s"]
        for number in range(round(CHANGED * len(section))):
            section[f"renamed{number}"] = section.pop(f"{kind}{number}")
    (server.folder / "changed.json").write_text(json.dumps(definitions))


def costs(topics: int, lines: list[str]) -> Iterator[Cost]:
    with large_broker(topics, topics // 10) as server, ExitStack() as stack:
        fill(server, "orders", 20 * topics)
        bury(server, topics // 5, retries=0)
        (server.folder / "input").write_text("line\n" * topics)
        for line in lines:
            if "changed.json" in line and not (server.folder / "changed.json").exists():
                write_changes(server)
            if line.startswith("cluster add"):
                stack.enter_context(empty_broker(server, "b"))
            yield run(server, line)


def sizes(options: argparse.Namespace) -> None:
    lines = [line for line in COMMANDS if any(word in line for word in options.only or [""])]
    tenths = list(costs(options.topics // 10, lines))
    print("| `trmq ...` | command | server | against a tenth | wall | silent |\n| --- | ---: | ---: | ---: | ---: | ---: |")
    for line, tenth, cost in zip(lines, tenths, costs(options.topics, lines), strict=True):
        ratio = (cost.command_cpu + cost.server_cpu) / (tenth.command_cpu + tenth.server_cpu)
        cpu = f"{cost.command_cpu:.1f} | {cost.server_cpu:.1f}"
        print(f"| `{line}` | {cpu} | {ratio:.1f}× | {cost.wall:.1f} | {cost.silent:.1f} |", flush=True)


def resend(options: argparse.Namespace) -> None:
    count = options.letters
    line = "dlq resend billing --yes -o jsonl"
    with large_broker(topics=0, groups=0) as server:
        bury(server, count, options.retries)
        if options.kill:
            with Connection(server.port) as connection:
                halfway = count * options.retries + count // 2
                run(server, line, lambda: messages_in(connection, RETRIES, 1) >= halfway)
        cost = run(server, line)
        outcomes = Counter(json.loads(row)["outcome"] for row in (server.folder / "output").read_text().splitlines())
        print(f"{dict(outcomes)} in {cost.wall:.1f} s")
        print(
            f"ms of CPU for each: {cost.command_cpu / count * 1000:.2f} in the command, {cost.server_cpu / count * 1000:.2f} in the server"
        )
        with trmq.sync.connect(server.name_server) as mq:
            letters = Counter(message.offset_message_id for message in read_all(mq, DEAD))
            copies = Counter(filter(None, (message.properties.get("DEAD_LETTER_ID") for message in read_all(mq, RETRIES))))
    assert len(letters) == count
    assert copies == letters, f"{(letters - copies).total()} have no copy, and there are {(copies - letters).total()} further copies"
    print("each dead letter has exactly one copy")


def read_all(mq: trmq.sync.Client, topic: str) -> Iterator[trmq.Received]:
    with mq.reader(topic) as reader:
        while messages := reader.getmany(1000):
            yield from messages


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("sizes", "resend"))
    parser.add_argument("--topics", type=int, default=50_000, help="the topics of the larger broker, at least 2,000")
    parser.add_argument("--only", action="append", help="only the commands with this text; may be repeated")
    parser.add_argument("--letters", type=int, default=100_000, help="how many dead letters are resent")
    parser.add_argument("--retries", type=int, default=0, help="the stored retries of each dead letter")
    parser.add_argument("--kill", action="store_true", help="kill the resend halfway, and repeat it")
    options = parser.parse_args()
    (sizes if options.what == "sizes" else resend)(options)


if __name__ == "__main__":
    main()
