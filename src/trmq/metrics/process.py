"""The metrics of any server: its process, its event loop and its requests."""

from __future__ import annotations

from trmq import kernel
from trmq.common.installation import VERSION
from trmq.real_host.usage import process_usage
from trmq.remoting import loop_delay
from trmq.remoting.delay_histogram import BUCKETS
from trmq.remoting.meter import BOUNDS_MS, NO_CODE, Histogram, RequestMeter
from trmq.wire.codes import RequestCode, ResponseCode

from .family import WORD, Family, Points

BUILD = Family("gauge", "trmq_build_info", "The version of trmq, and whether its Rust extension runs", "version kernel")
CPU = Family("counter", "process_cpu_seconds_total", "Processor time")
MEMORY = Family("gauge", "process_resident_memory_bytes", "Resident memory")
LOOP_DELAY = Family(
    "histogram", "trmq_event_loop_delay_seconds", "How long requests wait for a round of the event loop, or for a frozen process"
)
RPC_LATENCY = Family(
    "histogram", "rocketmq_rpc_latency_milliseconds", "Time to answer", "protocol_type request_code response_code is_long_polling result"
)
REQUEST_NAMES = {int(code): code.name.lower() for code in RequestCode}
RESPONSE_NAMES = {int(code): code.name.lower() for code in ResponseCode}
ROUND_BOUNDS_S = [(1 << number) / 1e6 for number in range(BUCKETS - 1)]
SERVED_BOUNDS_S = ROUND_BOUNDS_S[10:23]
"""From 1 ms to 4 s."""


def process_points() -> Points:
    """The library's `ProcessCollector` is not used, because it lists all connections in one step."""
    yield BUILD, (VERSION, WORD[bool(kernel.compiled)]), 1
    delay = loop_delay()
    rounds = Histogram(ROUND_BOUNDS_S)
    rounds.counts = delay.counts
    rounds.sum = delay.total_s
    yield LOOP_DELAY, (), Histogram(SERVED_BOUNDS_S).absorb(rounds)
    cpu_s, resident = process_usage()
    yield CPU, (), cpu_s
    if resident:
        yield MEMORY, (), resident


def request_points(meter: RequestMeter) -> Points:
    """In Apache's `result`, "success" only says that the answer was sent."""
    for (request, response), times in list(meter.items()):
        answer, result = ("", "oneway") if response == NO_CODE else (RESPONSE_NAMES.get(response, str(response)), "success")
        labels = "remoting", REQUEST_NAMES.get(request, "unknown"), answer, "false", result
        yield RPC_LATENCY, labels, Histogram(BOUNDS_MS[:-1]).absorb(times)
