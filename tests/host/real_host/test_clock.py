"""What the real host says about its wall clock."""

from __future__ import annotations

import ctypes

import pytest

from trmq.real_host import RealHost


@pytest.mark.parametrize(("state", "expected"), [(0, True), (1, True), (5, False), (-1, False)])
def test_the_clock_is_synchronised_unless_the_system_reports_an_error_or_refuses_the_call(tmp_path, monkeypatch, state, expected):
    host, given = RealHost(tmp_path), []

    def ask(timex):
        given.append(timex.raw)
        return state

    monkeypatch.setattr(ctypes, "CDLL", lambda name: {"adjtimex": ask, "ntp_adjtime": ask})
    assert host.clock_is_synchronised() is expected
    assert not any(given[0]), "a bit in `modes` would set the clock"


def test_a_system_without_the_call_reports_no_synchronised_clock(tmp_path, monkeypatch):
    host = RealHost(tmp_path)
    monkeypatch.setattr(ctypes.CDLL, "__getitem__", lambda library, name: getattr(object(), name))
    assert not host.clock_is_synchronised()
