"""The README's picture of a broker's nurseries, held against the tasks of a running SYNC_MASTER with a slave and a client.

A line of the picture is a nursery or a task. A task that is drawn directly below another task may be in any of its nurseries.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from itertools import combinations

import attrs
import pytest
import trio
from trio.lowlevel import Task
from trio.testing import MockClock

from simulated.broker.harness import Client
from simulated.broker.pair import OK, Pair, put
from simulated.client.lab import SMALL, running
from support.source_tree import ROOT
from trmq.broker.service import Broker
from trmq.config import BrokerConfig
from trmq.replica.quorum import Quorum
from trmq.sim.world import SimHost

READMES = ("README.md", "README.zh.md")
LINE = re.compile(r"(?P<indent>[│├└─ ]*)(?P<name>nursery of .*|\S+) *(?P<note>.*)")
INDENT = 3


@attrs.define
class Drawn:
    name: str
    note: str
    below: list[Drawn] = attrs.Factory(list)

    @property
    def is_nursery(self) -> bool:
        return self.name.startswith("nursery of ")

    def walk(self) -> Iterator[Drawn]:
        yield self
        for each in self.below:
            yield from each.walk()


def picture_of(readme: str) -> str:
    (text,) = re.findall(r"(?ms)^```text\n(Broker\.run\n.*?)^```", (ROOT / readme).read_text(encoding="utf-8"))
    return text


def parse(picture: str) -> Drawn:
    path: list[Drawn] = []
    for line in picture.splitlines():
        parts = LINE.fullmatch(line)
        depth, rest = divmod(len(parts["indent"]), INDENT)
        assert (rest, depth <= len(path)) == (0, True), f"the indent is wrong: {line}"
        path[depth:] = [Drawn(parts["name"], parts["note"])]
        if depth:
            path[-2].below.append(path[-1])
    return path[0]


def named(task: Task, name: str) -> bool:
    """The picture leaves the module out."""
    return re.sub(r"^trmq(\.[a-z_]+)+\.", "", task.name) == name


def fits(drawn: Drawn, task: Task) -> bool:
    """Drawn nurseries are different nurseries of the task, in the order in which it has opened them."""
    if not named(task, drawn.name):
        return False
    nurseries, tasks = [each for each in drawn.below if each.is_nursery], [each for each in drawn.below if not each.is_nursery]
    return all_among(tasks, [child for nursery in task.child_nurseries for child in nursery.child_tasks]) and any(
        all(all_among(each.below, list(nursery.child_tasks)) for each, nursery in zip(nurseries, chosen, strict=True))
        for chosen in combinations(task.child_nurseries, len(nurseries))
    )


def all_among(drawn: list[Drawn], tasks: list[Task]) -> bool:
    return all(any(fits(each, task) for task in tasks) for each in drawn)


def outline(task: Task, indent: str = "") -> str:
    lines = [f"{indent}{task.name}"]
    for nursery in task.child_nurseries:
        lines += [f"{indent}  nursery", *sorted(outline(child, f"{indent}    ") for child in nursery.child_tasks)]
    return "\n".join(lines)


@asynccontextmanager
async def synchronous_pair() -> AsyncIterator[tuple[Broker, Task, Client]]:
    """The master, its task, and a client that has sent a message. As in `trmq serve`, `Broker.run` is a task of its own."""
    async with running("other") as lab:

        async def program(host: SimHost) -> None:
            keys = SMALL | {"broker_name": "a", "broker_role": "SYNC_MASTER", "flush_disk_type": "SYNC_FLUSH"}
            lab.brokers["a"] = Broker(host, BrokerConfig(**keys))
            async with trio.open_nursery() as nursery:
                await nursery.start(lab.brokers["a"].run)
                await started.send(*nursery.child_tasks)

        started, tasks = trio.open_memory_channel[Task](1)
        lab.nursery.start_soon(lab.world.host("broker-a").run, program)
        task = await tasks.receive()
        await Pair(lab).slave()
        client = await Pair(lab).client()
        assert (await put(client)).code == OK
        yield lab.brokers["a"], task, client


class Movers(trio.abc.Instrument):
    """For each mark, the tasks in whose steps it has moved."""

    def __init__(self, marks: dict[str, Callable[[], int]]) -> None:
        self._marks, self._values = marks, {word: read() for word, read in marks.items()}
        self.tasks: dict[str, set[Task]] = {word: set() for word in marks}

    def after_task_step(self, task: Task) -> None:
        for word, read in self._marks.items():
            if (value := read()) != self._values[word]:
                self._values[word] = value
                self.tasks[word].add(task)


@pytest.mark.parametrize("readme", READMES)
async def test_the_picture_shows_tasks_of_a_running_master_in_their_nurseries(autojump_clock: MockClock, readme: str) -> None:
    async with synchronous_pair() as (_, task, _):
        assert fits(parse(picture_of(readme)), task), f"{readme} does not show these tasks:\n{outline(task)}"


@pytest.mark.parametrize("readme", READMES)
async def test_append_flush_and_replication_happen_in_the_tasks_that_the_picture_marks(autojump_clock: MockClock, readme: str) -> None:
    marked = {found[1]: each.name for each in parse(picture_of(readme)).walk() if (found := re.match("([A-Z]+):", each.note))}
    async with synchronous_pair() as (master, _, client):
        log, flushed, replicas = master.store.log, master.opened.store_service.flushed, master.round.replication.replicas
        marks = {"APPEND": lambda: log.next_phy, "FLUSH": lambda: flushed.value, "REPLICATION": lambda: replicas.held(Quorum(2))}
        await master.metadata.write_or_wait()  # the writer of the new topic would flush too
        trio.lowlevel.add_instrument(movers := Movers(marks))
        assert (await put(client)).code == OK
        trio.lowlevel.remove_instrument(movers)
    assert marked.keys() == marks.keys()
    for word, tasks in movers.tasks.items():
        assert [named(task, marked[word]) for task in tasks] == [True], f"{word} happens in {tasks}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        pytest.param("StoreService._flusher", "StoreService._syncer", id="a renamed task"),
        pytest.param("│     └─ StoreService._flusher", "│  └─ StoreService._flusher", id="a task below another parent"),
        pytest.param("│  └─ Ports._run", "│  ├─ AckService.run\n│  └─ Ports._run", id="a task in another nursery"),
        pytest.param("├─ nursery of the connections\n", "", id="two nurseries drawn as one"),
        pytest.param("│  └─ AckService.run", "├─ nursery of the acks\n│  └─ AckService.run", id="one nursery drawn as two"),
        pytest.param("Broker.run\n", "Broker.run\n├─ nursery of the role\n│  └─ Master.run\n", id="nurseries in another order"),
    ],
)
async def test_a_wrong_picture_does_not_fit(autojump_clock: MockClock, right: str, wrong: str) -> None:
    picture = picture_of("README.md")
    assert right in picture
    async with synchronous_pair() as (_, task, _):
        assert not fits(parse(picture.replace(right, wrong)), task)
