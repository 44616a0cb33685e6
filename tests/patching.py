"""Replaces a request handler, for seeded bugs and spies."""

from __future__ import annotations

from trmq.broker.server.requests import REQUESTS


def replace_handler(patch, old, new):
    """The request table holds the function itself, so a patch of its module would have no effect."""
    codes = [code for code, request in REQUESTS.items() if request.handler is old]
    assert codes, f"{old} is no handler"
    for code in codes:
        patch.setitem(REQUESTS, code, REQUESTS[code]._replace(handler=new))
