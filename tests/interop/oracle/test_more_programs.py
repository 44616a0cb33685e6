"""Programs of all clients, also with restarts. `python -m interop.oracle` plays 2,000."""

from __future__ import annotations

import pytest

from . import excuses
from .pinned import OUTLIVES_ITS_TOPIC, SLOW
from .programs import CLIENTS, Program, with_restarts
from .search import Report, judge, warm_up
from .sides import TRMQS, staged

DRAWN, RESTARTING = 120, 0.2


@pytest.fixture(scope="module")
def stage(tmp_path_factory, java_home):
    with staged(tmp_path_factory.mktemp("oracle"), CLIENTS) as running:
        warm_up(running, CLIENTS)
        yield running


def test_a_difference_without_a_row_is_found_and_shrunk(stage, monkeypatch):
    monkeypatch.setattr(excuses, "listed_rows", list)
    report = Report()
    judge(stage, [Program.parse("java-5: topic 1; send sync 0 2 A; ends 0; newProducer; resetQueue 0 3; progress")], report, shrinks=2)
    assert not report.passes
    assert [(side, str(one.program)) for side, one in report.different] == [
        (side, "java-5: topic 1; send sync 0 2 A; resetQueue 0 3") for side in TRMQS
    ]


def test_no_program_shows_an_unlisted_difference(stage, seed):
    """The pinned programs are in the same test, so that they share the restarts."""
    expected = {program: {} for program in SLOW.values()}
    expected |= {excuse.shown_by: dict.fromkeys(TRMQS, excuse.row) for excuse in excuses.EXCUSES if excuse.is_slow}
    (old_offset,) = (excuse.row for excuse in excuses.EXCUSES if excuse.applies is excuses.reads_a_new_topic_from_an_old_offset)
    expected[OUTLIVES_ITS_TOPIC] = dict.fromkeys(TRMQS, old_offset)
    report, pinned = Report(), list(map(Program.parse, expected))
    outcomes = judge(stage, pinned + with_restarts(seed, DRAWN, CLIENTS, RESTARTING), report, shrinks=2)
    print(report)
    assert report.passes
    assert {str(outcome.program): outcome.excused for outcome in outcomes[: len(pinned)]} == expected
