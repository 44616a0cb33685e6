"""Patches that several tests need: a request's handler, and the time that the items of a paced loop take."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

from trmq.broker.server.requests import REQUESTS
from trmq.runtime import pacing


def replace_handler(patch, old, new):
    """The request table holds the function itself, so a patch of its module would have no effect."""
    codes = [code for code, request in REQUESTS.items() if request.handler is old]
    assert codes, f"{old} is no handler"
    for code in codes:
        patch.setitem(REQUESTS, code, REQUESTS[code]._replace(handler=new))


def costly_items(patch, per_step=1):
    """A simulator's clock knows no costs. From now on, so many items of a paced loop use up the time of a step."""
    ticks = count()
    patch.setattr(pacing, "step_clock", SimpleNamespace(get=lambda: lambda: next(ticks) * 1.01 * pacing.STEP_S / per_step))
