"""`Collector`: reads the metrics of a process for the exporters, in short steps, and limits the series of each metric."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import UTC, datetime

import trio

from trmq.common.usage import Usage, UsageLog
from trmq.config.metrics import MetricsConfig
from trmq.runtime.pacing import Pace

from .family import LIMIT_USED, Family, Member, Point, Points, Source
from .process import process_points

logger = logging.getLogger("trmq.metrics")

READY = Family("gauge", "trmq_ready", "1 if the server is caught up and can serve its role")
DROPPED = Family("gauge", "trmq_dropped_series", "Label sets beyond metricsOtelCardinalityLimit, which are left out")
CERTIFICATE_END = Family("gauge", "trmq_certificate_expiry_timestamp_seconds", "When the TLS certificate in use expires", "use")
SERIES_ADVICE = "that metric omits some label sets: delete unused groups and topics, or raise metricsOtelCardinalityLimit"
STARTING = "the server is starting"


def pairs(key: str, text: str, name_form: str) -> dict[str, str]:
    """Parse the setting `key`, whose `text` has the form `name:value,name:value`. Each name must match the pattern `name_form`.

    Like Apache, it skips a bad entry. The warning omits the entry's text, because that may be a secret.
    """
    found = {}
    for number, entry in enumerate(filter(str.strip, text.split(",")), 1):
        name, _, value = map(str.strip, entry.partition(":"))
        if value and re.fullmatch(name_form, name):
            found[name] = value
        else:
            logger.warning("entry %d of %s is ignored: write name:value, with a name of letters, digits and '_'", number, key)
    return found


class Collector:
    """Collects the points of all sources of a process, and gives the answers of the probes.

    The metrics of the process itself get the labels of the first source. `certificate_ends` returns when the TLS certificates expire, by
    use: "server" or "client". `reachable_until` returns the expiry of the certificate without which the server takes no clients.
    """

    def __init__(
        self,
        config: MetricsConfig,
        sources: list[Source],
        certificate_ends: Callable[[], Mapping[str, datetime]] = dict,
        reachable_until: Callable[[], datetime | None] = lambda: None,
    ) -> None:
        self.sources = sources
        self._certificate_ends = certificate_ends
        self._reachable_until = reachable_until
        self.started = False
        """False while the server starts. It is not ready then, and the points of its sources are not read."""
        self._usage_log = UsageLog(logger)
        self._series_max = max(1, config.metrics_otel_cardinality_limit)
        valid = r"(?!le$)[a-zA-Z][a-zA-Z0-9_.-]*"
        labels = pairs("metricsLabel", config.metrics_label, valid) | pairs("metricsLabelExtra", config.metrics_label_extra, valid)
        self._labels = {re.sub("[.-]", "_", name): value for name, value in labels.items()}

    def problem(self) -> str:
        """Return the first reason why the process is not ready, or "" if it is."""
        if not self.started:
            return STARTING
        return self._expiry() or next(filter(None, (source.problem() for source in self.sources)), "")

    def _expiry(self) -> str:
        """Return the problem of an expired server certificate, or "" if there is none."""
        end = self._reachable_until()
        if end is None or datetime.now(UTC) <= end:  # by the machine's clock, as in OpenSSL
            return ""
        return f"the TLS certificate expired on {end:%Y-%m-%d %H:%M} UTC, so new clients refuse this server: renew tls.server.certPath"

    def why_not_master(self) -> str:
        if not self.started:
            return STARTING
        return next((source.why_not_master() for source in self.sources if isinstance(source, Member)), "this server is not a broker")

    async def collect(self, writer_for: Callable[[Mapping[str, str]], Callable[[Point], None]]) -> None:
        """Pass the points of all sources to an exporter. A metric's series beyond the limit are only counted.

        `writer_for` gets the labels of a source, and returns the function that takes the points of that source.
        """
        pace = Pace()
        for source in self.sources:
            write = writer_for(self._labels | dict(source.labels))
            series = Counter[Family]()
            for item in self._points(source):
                if isinstance(item, tuple):
                    series[item[0]] = count = series[item[0]] + 1
                    if count <= self._series_max:
                        write(item)
                elif item is not None:
                    await item()
                if pace.due():
                    await trio.lowlevel.checkpoint()
            write((DROPPED, (), sum(max(0, count - self._series_max) for count in series.values())))
            usage = Usage("series", max(series.values()), self._series_max, SERIES_ADVICE)
            write((LIMIT_USED, (usage.name,), usage.share))
            if source is self.sources[0]:
                self._usage_log.note([usage])

    def _points(self, source: Source) -> Points:
        yield READY, (), int(self.started and not source.problem() and not self._expiry())
        if source is self.sources[0]:
            yield from process_points()
            yield from ((CERTIFICATE_END, (use,), end.timestamp()) for use, end in self._certificate_ends().items())
        if self.started:
            yield from source.points()
