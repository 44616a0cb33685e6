"""`Meter`: counts the requests of a proxy, and counts and logs its refusals.

Clients meet most refusals in the background: those of a push consumer's receives and acks, of routes, and of settings. Some show no cause.
So each kind of refusal is logged.
"""

from __future__ import annotations

import logging
import math
from collections import Counter

import trio

from .http2 import Call, GrpcStatus
from .schema import Code
from .status import cause_of, code_of

log = logging.getLogger("trmq.grpc")
access_log = logging.getLogger("trmq.access")

# In this time, the log gets each cause once, and this many causes for each method and code.
QUIET_S = 60.0
CAUSES_MAX = 3

CAUSE_CHARS_MAX = 600


class Meter:
    def __init__(self) -> None:
        self.requests = Counter[str]()
        """By method."""
        self.refusals = Counter[tuple[str, str]]()
        """By method, and the name of the code."""
        self._logged: dict[tuple[str, str], set[str]] = {}
        self._quiet_until = -math.inf

    def answered(self, method: str, code: int, cause: str = "", call: Call | None = None) -> None:
        """For the status of a response."""
        if code not in (Code.OK, Code.MESSAGE_NOT_FOUND):
            self.refusals[method, Code(code).name] += 1
            if call is not None:
                self.log(method, Code(code), cause, call)

    def failed(self, method: str, call: Call, status: GrpcStatus, cause: str) -> None:
        """For a call that ends with a gRPC status."""
        self.refusals[method, status.name] += 1
        self.log(method, status, cause, call)

    def log_error(self, method: str, error: Exception, call: Call) -> None:
        """For an error that no response tells."""
        self.log(method, code_of(error), cause_of(error), call)

    def log(self, method: str, code: Code | GrpcStatus, cause: str, call: Call) -> None:
        if (now := trio.current_time()) >= self._quiet_until:
            self._logged = {}
            self._quiet_until = now + QUIET_S
        causes = self._logged.setdefault((method, code.name), set())
        cause = cause[:CAUSE_CHARS_MAX]
        if len(causes) < CAUSES_MAX and cause not in causes:
            causes.add(cause)
            logger = access_log if code in (Code.UNAUTHORIZED, Code.FORBIDDEN) else log
            client = call.text(b"x-mq-client-id")
            logger.warning("%s of client %.100r from %s:%d is refused with %s: %r", method, client, *call.channel.peer, code.name, cause)
