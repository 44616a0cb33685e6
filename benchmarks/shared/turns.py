"""Paired turns: how `shop.py`, `compare.py`, `against.py`, `features.py` and `elections.py` measure a line.

Two runs differ by tens of percent on a shared machine. So all sides are up at once, each with its own Java client, and take turns of one
short window. The others are stopped meanwhile. So all meet the same machine, and work that a broker puts off falls into its own turns.
Before that, each side runs the line's own load until it no longer gets faster. Each line has new processes and new stores.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import platform
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path

from shared.ordinary import ORDINARY, add_shape_options, shape_of
from shared.sides import Kind, Side, Window, touch_memory

RATE, CPU, CLIENT_CPU = "rate", "cpu_us_per_msg_broker", "cpu_us_per_msg_client"
PARTS = {f"{CPU}.{part}": f"of it, {part}" for part in ("master", "slaves", "proxy")}
TAIL = "p999_us"
"""The table has its worst turn. A mean of the turns would hide a stall in one of them."""
LATENCIES = {"p50_us": "p50 µs", "p99_us": "p99 µs", TAIL: "p99.9 µs"}
FIGURES = {RATE: "msg/s", CPU: "broker CPU µs/msg", **PARTS, CLIENT_CPU: "client CPU µs/msg", **LATENCIES}
RISE = 1.03
"""A window rises if it is better than all before it by this factor."""
COMPILING = 0.15
"""A side is not warm while its compilers take more than this share of a core. The rate can stay level for 12 s meanwhile."""
HELD_RATE = 0.97
"""A side holds the rate of a paced line if it reaches this share of it."""
WARM_WINDOW_S = {"apache": 4.0, "trmq": 2.0}
STOP_IN_WARM_UP_S = 12
"""About as long as the other side's turns, so that the same timeouts strike."""
MIB = 1 << 20


@dataclass(frozen=True)
class Line:
    name: str
    text: str
    load: str
    """The arguments of `Bench.java`, or the name of a load of `Features.java`."""
    layout: str = "single"
    settings: tuple[tuple[str, str], ...] = ()
    count: int = 0
    """The messages of a window of `Features.java`. The other windows last a fixed time."""

    @property
    def paced(self) -> bool:
        return "--rate" in self.load

    @property
    def rate(self) -> int:
        """The messages a second of a paced line."""
        return int(self.load.partition("--rate")[2].split()[0])


@dataclass
class Result:
    """What one side did on one line."""

    windows: list[Window] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    kernel_puts: int = 0
    python_puts: int = 0


Results = dict[str, Result]
"""By the side's title. Ratios refer to the last side."""


def add_options(parser: argparse.ArgumentParser, kinds: str | None = "trmq,apache", *, shapes: bool = True) -> None:
    if kinds:
        text = "the sides: trmq, pure, apache, or the path of another checkout or Python; ratios refer to the last (default: %(default)s)"
        parser.add_argument("--kinds", default=kinds, help=text)
    parser.add_argument("--python", default=sys.executable, help="the Python of trmq's servers; it needs trmq's dependencies")
    parser.add_argument("--pairs", "--runs", type=int, help="measured windows of each side (default: 8; 6 of a count; 4 of one side)")
    parser.add_argument("--secs", type=float, default=1.5, help="length of a window")
    parser.add_argument("--rounds", type=int, default=1, help="how often a line is repeated with new processes")
    parser.add_argument("--scale", type=float, default=1, help="factor for the messages of a window that has a fixed count")
    parser.add_argument("--warm", type=float, default=45, help="least seconds of warm-up for Apache")
    parser.add_argument("--warm-trmq", type=float, default=10, help="least seconds of warm-up for trmq's Java client")
    parser.add_argument("--warm-more", type=float, help="most seconds that a warm-up goes on after that (default: 45; 0 for trmq alone)")
    parser.add_argument("--latency", action="store_true", help="show p50, p99 and p99.9 of all lines")
    parser.add_argument("--markdown", type=Path)
    parser.add_argument("--json", type=Path)
    if shapes:
        add_shape_options(parser)
    else:  # the load builds its own messages
        parser.set_defaults(**ORDINARY._asdict())


def kinds_of(parser: argparse.ArgumentParser, options: argparse.Namespace) -> list[Kind]:
    """Also checks the other options."""
    kinds = [Kind(name, options.python) for name in options.kinds.split(",")]
    for kind in kinds:
        if not (kind.tree / "src" / "trmq").is_dir():
            parser.error(f"{kind.name} is not trmq, pure, apache, or a checkout of trmq: make one with `git worktree add`")
    if len({kind.title for kind in kinds}) < len(kinds):
        parser.error("two sides have the same name")
    if (options.pairs is not None and options.pairs < 2) or options.secs <= 0 or options.rounds < 1 or options.body < 24:
        parser.error("--pairs must be at least 2, --rounds at least 1, --body at least 24, and --secs positive")
    return kinds


def still_rises(windows: list[Window]) -> bool:
    """False when each of the last two windows had neither more messages a second nor less CPU time a message than those before,
    and the compilers are nearly done."""
    if len(windows) < 3 or statistics.mean(one["compiling"] for one in windows[-2:]) > COMPILING:
        return True
    rates = [one[RATE] for one in windows]
    thrift = [one["msgs"] / max(0.01, one["cpu_s_broker"] + one["cpu_s_client"]) for one in windows]
    return any(row[at] > RISE * max(row[:at]) for row in (rates, thrift) for at in (-2, -1))


class Turns:
    """Measures one line. Prints each window to the standard error as it ends."""

    def __init__(self, line: Line, kinds: list[Kind], options: argparse.Namespace) -> None:
        self.line, self.kinds, self.options = line, kinds, options
        self.results: Results = {kind.title: Result() for kind in kinds}

    def measure(self) -> Results:
        began = time.monotonic()
        for _ in range(self.options.rounds):
            with ExitStack() as stack:
                # Apache is last, because an idle trmq does not disturb a warm-up
                self._take_turns([self.warm_side(stack, kind) for kind in sorted(self.kinds, key=lambda kind: kind.system == "apache")])
            os.sync()  # the next line shall not pay for the deletion
        print(f"{self.line.name} took {time.monotonic() - began:.0f} s", file=sys.stderr)
        return self.results

    def new_side(self, stack: ExitStack, kind: Kind) -> Side:
        line = self.line
        load = ["features", "--timeout", "60000"] if line.count else line.load.split()
        return Side(stack, kind, line.layout, dict(line.settings), [*load, *shape_of(self.options).for_java()])

    def warm_window_s(self, kind: Kind) -> float:
        return WARM_WINDOW_S[kind.system]

    def warm_side(self, stack: ExitStack, kind: Kind) -> Side:
        """Start a side, and load it until it no longer gets faster."""
        side, options = self.new_side(stack, kind), self.options
        least = options.warm if kind.system == "apache" else min(options.warm, options.warm_trmq)
        alone = len(self.kinds) == 1 and kind.system == "trmq"
        more = options.warm_more if options.warm_more is not None else 0 if alone else 45
        windows: list[Window] = []
        while (spent := sum(one["secs"] for one in windows)) < least or still_rises(windows):
            if spent >= least + more:
                self._note(side, f"still got faster or still compiled when its warm-up was ended after {spent:.0f} s")
                break
            windows.append(self._window(side, self.warm_window_s(kind), f"warm {spent:.0f} s"))
            # What its JVMs compile again after a stop belongs to the warm-up. A side that runs alone gets no long stop.
            if kind.system == "apache" and len(self.kinds) > 1 and len(windows) in (2, 4):
                side.pause()
                time.sleep(STOP_IN_WARM_UP_S)
                side.resume()
        return side

    def _take_turns(self, sides: list[Side]) -> None:
        before = {side: side.puts() for side in sides}
        written = dict.fromkeys(sides, 0)
        for side in sides:
            side.pause()
        pairs = self.options.pairs or (4 if len(sides) == 1 else 6 if self.line.count else 8)
        for turn in range(0 if self.line.count else -1, pairs):  # turn -1 wakes each side, and shows how much it writes
            for side in sides[:: -1 if turn % 2 else 1]:
                touch_memory(min(2048 * MIB, 128 * MIB + written[side]))
                side.resume()
                window = self._window(side, self.options.secs, f"turn {turn + 1}")
                side.pause()
                copies = {"single": 1, "pair": 2}.get(side.layout, 3)
                written[side] = 2 * copies * window["msgs"] * (self.options.body + 300 + 30 * self.options.properties)
                if turn >= 0:
                    self.results[side.kind.title].windows.append(window)
        for side in sides:
            side.resume()
            side.check()
            result, (kernel, python) = self.results[side.kind.title], side.puts()
            result.kernel_puts += kernel - before[side][0]
            result.python_puts += python - before[side][1]
        if int(Path("/proc/meminfo").read_text().partition("MemFree:")[2].split()[0]) < 1 << 20:
            self._note(sides[-1], "and the other sides have filled the page cache")

    def _window(self, side: Side, seconds: float, what: str) -> Window:
        line = self.line
        window = side.window(f"{line.load} {max(16, round(line.count * self.options.scale))}" if line.count else f"{seconds * 1000:.0f}")
        window.setdefault(RATE, window["per_s"])
        if not line.count:
            side.forget_old_log()
        show(window, f"{line.name:10} {side.kind.title:12} {what:10}")
        return window

    def _note(self, side: Side, text: str) -> None:
        self.results[side.kind.title].notes.append(text)


def show(window: Window, label: str) -> None:
    """Print a window's figures to the standard error."""
    shown = [f"{number(window[figure]):>7} {unit}" for figure, unit in FIGURES.items() if window.get(figure) is not None]
    shown.append(f"compilers {window['compiling']:.0%}")
    print(label, *shown, window.get("errs", ""), file=sys.stderr, flush=True)


def mean_ratio(ratios: list[float]) -> tuple[float, float]:
    """The geometric mean, and twice its standard error as a share of it."""
    logs = [math.log(ratio) for ratio in ratios]
    return math.exp(statistics.mean(logs)), 2 * statistics.stdev(logs) / math.sqrt(len(logs))


def number(x: float) -> str:
    return f"{x:,.0f}" if x >= 100 else f"{x:.1f}" if x >= 10 else f"{x:.2f}"


def cells(sides: list[list[float | None]]) -> list[str]:
    """Each side's geometric mean, and then its ratio to the last side. Turns in which a side has no value are left out."""
    turns = [[value for value in turn if value] for turn in zip(*sides, strict=True) if all(turn)]
    if len(turns) < 2:
        return [""] * (2 * len(sides) - 1)
    ratios = [mean_ratio([turn[side] / turn[-1] for turn in turns]) for side in range(len(sides) - 1)]
    means = [number(statistics.geometric_mean(values)) for values in zip(*turns, strict=True)]
    return means + [f"{ratio:.2f}× ± {ratio * error:.2f}" for ratio, error in ratios]


def rows(line: Line, results: Results, latency: bool) -> Iterator[list[str]]:
    for figure, unit in FIGURES.items():
        if figure == RATE and line.paced:
            continue
        if figure in LATENCIES and (not (latency or line.paced) or line.load.startswith("oneway")):
            continue
        if figure == TAIL:
            worst = [max(one.get(TAIL) or 0 for one in result.windows) for result in results.values()]
            if all(worst):
                yield [line.text, f"{unit}, worst turn", *map(number, worst), *(f"{one / worst[-1]:.2f}×" for one in worst[:-1])]
        elif any(found := cells([[one.get(figure) for one in result.windows] for result in results.values()])):
            yield [line.text, unit, *found]
    puts = [(result.kernel_puts, result.kernel_puts + result.python_puts) for result in results.values()]
    if any(total for _, total in puts):
        shares = [f"{100 * kernel / total:.2f} %" if total else "" for kernel, total in puts]
        yield [line.text, "messages on the kernel", *shares, *[""] * (len(results) - 1)]


def notes(line: Line, results: Results) -> Iterator[str]:
    """All that makes a figure doubtful."""
    for title, result in results.items():
        found, windows = list(result.notes), result.windows
        # The servers import trmq from the checkout, and not from the environment. A kernel that is only installed there does not count.
        if result.python_puts and not result.kernel_puts and title != "pure":
            found.append("stored no message with its kernel: if its checkout has none, run `python hatch_build.py` there")
        if failed := sum(one["err"] + one["notok"] for one in windows):
            found.append(f"had {failed:,} sends without SEND_OK, which do not count")
        if line.paced and (reached := statistics.mean(one["per_s"] for one in windows)) < HELD_RATE * line.rate:
            found.append(f"reached only {reached:,.0f} msg/s, so its latencies grow with the length of a turn")
        if (growth := sum(one.get("backlog_growth", 0) for one in windows) / max(1, sum(one["msgs"] for one in windows))) > 0.05:
            found.append(f"took {growth:.0%} more sends than its consumers received, and paid for them")
        if surplus := max(one.get("surplus", 0) for one in windows):
            found.append(f"delivered {surplus:,} more messages than it has acknowledged")
        if still := sum(not one["msgs"] for one in windows):
            found.append(f"stood still in {still} turns, which are left out")
        if (compiling := statistics.mean(one["compiling"] for one in windows)) > COMPILING:
            found.append(f"still compiled with {compiling:.0%} of a core in its turns")
        if (others := sum(one.get("cpu_s_other", 0) for one in windows) / sum(one["secs"] for one in windows)) > 0.15:
            found.append(f"lost {others:.0%} of a core to other processes, the operating system and the host")
        yield from (f"* {line.text}: {title} {text}." for text in found)


def machine(python: str) -> str:
    ask = "import platform, sysconfig as s; print(platform.python_version(), s.get_config_var('CONFIG_ARGS'), *s.get_scheme_names())"
    version, _, build = subprocess.run([python, "-c", ask], capture_output=True, text=True, check=True).stdout.partition(" ")
    pgo = "with" if "--enable-optimizations" in build or "deb_system" in build else "without"  # Debian reports its library's options
    return f"{os.cpu_count()} cores, {platform.system()} {platform.machine()}, Python {version} {pgo} PGO"


def report(measured: Iterator[tuple[Line, Results]], kinds: list[Kind], options: argparse.Namespace, messages: str = "") -> None:
    """Print one table at the end. The files are written after each line, so that a late failure does not lose the earlier ones."""
    titles, where = [kind.title for kind in kinds], machine(options.python)
    head = ["line", "figure", *titles, *(f"{title} / {titles[-1]}" for title in titles[:-1])]
    table, remarks, saved, text = [head, ["---", "---", *["---:"] * (len(head) - 2)]], [], {}, ""
    for line, results in measured:
        if line.load:
            table += rows(line, results, options.latency)
            remarks += notes(line, results)
        else:  # its windows have figures of their own
            units = next(iter(results.values())).windows[0]
            table += [[line.text, unit, *cells([[one[unit] for one in side.windows] for side in results.values()])] for unit in units]
        saved[line.name] = {title: asdict(result) for title, result in results.items()}
        body = [f"| {' | '.join(row)} |" for row in table]
        text = "\n".join([f"Machine: {where}. Messages: {messages or shape_of(options)}.", "", *body, *([""] if remarks else []), *remarks])
        if options.markdown:
            options.markdown.write_text(f"Command: `python {' '.join(sys.argv)}`\n\n{text}\n")
        if options.json:
            options.json.write_text(json.dumps({"machine": where, "results": saved}, indent=1))
    print(text)
