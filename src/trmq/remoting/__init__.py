"""Connections that carry the commands of `wire` over Trio: a server, a client pool, and their shared read loop."""

from trmq.remoting.budget import Budget
from trmq.remoting.client import Dialled, RemotingClient, parse_address
from trmq.remoting.connection import Connection
from trmq.remoting.delay_histogram import loop_delay
from trmq.remoting.hub import close_by_turns
from trmq.remoting.limits import Limits
from trmq.remoting.server import serve_remoting, server_budget
from trmq.remoting.service import Answer, Deferred, HandlerSteps, Job, Service, Wait, failure

__all__ = [
    "Answer",
    "Budget",
    "Connection",
    "Deferred",
    "Dialled",
    "HandlerSteps",
    "Job",
    "Limits",
    "RemotingClient",
    "Service",
    "Wait",
    "close_by_turns",
    "failure",
    "loop_delay",
    "parse_address",
    "serve_remoting",
    "server_budget",
]
