"""The exemptions of the page about a day without a fault. The consumer "c" starts at offset 5."""

from __future__ import annotations

from trmq_specs import healthy_day as day
from unit.clauses.edges import Edge, cluster, each, fault, restart, timeline


def running(*events):
    return timeline(cluster(), day.PlaceChosen("c", 5, 0), day.OffsetStored(5, 100), *events)


def change(began, ended):
    return day.PlannedChange("a restart", began, ended)


def reset(at, offset=0):
    return day.PlaceChosen("c", offset, at, by_operator=True)


def given(offset, at=100):
    return day.OffsetGiven("c", offset, at)


def pull(began, at, *, found=True, moved_to=None, is_anonymous=False):
    return day.PullReturned("c", 5, found, moved_to, began, at, is_anonymous)


def moved(*more, at=100):
    return running(pull(at, at, found=False, moved_to=0), *more)


def lowered(*more, sent_at=50, commit_at_slave=False, read_at_slave=False):
    """The consumer commits 3 and then 5, and reads 3."""
    commits = day.CommitSent("c", 3, 10), day.CommitSent("c", 5, sent_at, commit_at_slave)
    return running(*commits, day.CommitRead("c", 3, 99, 99, read_at_slave), *more)


EDGES = [
    Edge("P-DAY-1", "an earlier fault", moved(fault("cut", 99, 99.5)), moved(fault("cut", 101, 102))),
    Edge("P-DAY-1", "a clean restart is no fault", moved(restart("kill", 50)), moved(restart("close", 50))),
    Edge("P-DAY-1", "a hand-over is no fault", moved(fault("cut", 50, 50)), moved(fault("transfer", 50, 50))),
    Edge("P-DAY-1", "a reset to that offset", moved(reset(99)), moved(reset(99, offset=1))),
    Edge("P-DAY-1", "35 s after a reset", moved(reset(66)), moved(reset(64))),
    Edge("P-DAY-1", "a change during a reset", moved(reset(30), change(64, 66)), moved(reset(30), change(66, 68))),
    Edge("P-DAY-1", "a seek forward", running(day.PlaceChosen("c", 9, 99), given(9)), running(given(9))),
    Edge("P-DAY-1", "a commit takes 1 s", lowered(sent_at=98.1), lowered(sent_at=97.9)),
    Edge("P-DAY-1", "a commit meets a change", lowered(change(50.9, 52)), lowered(change(51.1, 52))),
    Edge("P-DAY-1", "a commit at a slave", lowered(commit_at_slave=True), lowered()),
    Edge("P-DAY-1", "a query at a slave", lowered(read_at_slave=True), lowered()),
    Edge("P-DAY-2", "1 s after the send", running(pull(90, 100.9)), running(pull(90, 101.1))),
    Edge("P-DAY-2", "1 s after the pull", running(pull(110, 110.9)), running(pull(110, 111.1))),
    Edge("P-DAY-2", "a new message", running(pull(100.9, 100.9, found=False)), running(pull(101.1, 101.1, found=False))),
    Edge("P-DAY-2", "a pull in a change", running(change(100, 105), pull(90, 105.9)), running(change(100, 105), pull(90, 106.1))),
    Edge(
        "P-DAY-2",
        "a refusal in a change",
        running(change(103, 105), pull(105.9, 106, found=False)),
        running(change(103, 105), pull(106.1, 106.2, found=False)),
    ),
    Edge("P-DAY-2", "no subscription", running(pull(90, 120, is_anonymous=True)), running(pull(90, 120))),
    Edge("P-DAY-2", "a reset", running(reset(86), pull(90, 120)), running(reset(84), pull(90, 120))),
    Edge("P-DAY-2", "1 s for the application", running(given(5, 100.9)), running(given(5, 101.1))),
    Edge("P-DAY-2", "a start", running(day.ConsumerRuns("c", 119.5), given(5, 120)), running(day.ConsumerRuns("c", 118), given(5, 120))),
    Edge("P-DAY-2", "35 s after a change", running(change(90, 91), given(5, 125)), running(change(90, 91), given(5, 127))),
    Edge("P-DAY-2", "the end of the day", running(day.DayEnded(100.9)), running(day.DayEnded(101.1))),
    Edge("P-DAY-3", "a seek back", running(day.PlaceChosen("c", 3, 99), given(3)), running(day.PlaceChosen("c", 4, 99), given(3))),
    Edge("P-DAY-3", "one reset, one repeat", running(reset(99), given(0)), running(reset(99), given(0), given(0, 101))),
    Edge("P-DAY-3", "a commit at a slave", lowered(given(3), commit_at_slave=True), lowered(given(3))),
    Edge("P-DAY-3", "a commit meets a change", lowered(given(3), change(50.9, 52)), lowered(given(3), change(51.1, 52))),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
