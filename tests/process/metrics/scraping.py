"""Reads metrics with the Prometheus library's parser."""

import http.client
from contextlib import closing

from prometheus_client.parser import text_string_to_metric_families

from trmq.config.metrics import MetricsConfig
from trmq.metrics.collector import Collector
from trmq.metrics.text import Text


class Scrape:
    def __init__(self, text):
        self.samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
        assert len({(one.name, *one.labels.items()) for one in self.samples}) == len(self.samples), "a series is there twice"

    def all(self, name, **labels):
        return [one for one in self.samples if one.name == name and labels.items() <= one.labels.items()]

    def __call__(self, name, **labels):
        """The sum of the series with these labels, or None."""
        return sum(one.value for one in found) if (found := self.all(name, **labels)) else None


def collector_of(*sources, **config):
    collector = Collector(MetricsConfig(**config), list(sources))
    collector.started = True
    return collector


async def scrape(*sources, **config):
    text = Text()
    await collector_of(*sources, **config).collect(text.writer_for)
    return Scrape(b"".join(text.chunks()).decode())


def get(port, path="/metrics", token=None):
    """The status and the text. The status is 0 if nobody listens."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as conn:
        try:
            conn.request("GET", path, headers={} if token is None else {"Authorization": f"Bearer {token}"})
            answer = conn.getresponse()
            return answer.status, answer.read().decode()
        except ConnectionError:
            return 0, ""
