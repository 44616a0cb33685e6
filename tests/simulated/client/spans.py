"""Collects the spans of OpenTelemetry."""

from __future__ import annotations

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter


class Spans:
    """A tracer provider, and the spans that it has finished."""

    def __init__(self) -> None:
        self.provider, self._ended = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self._ended))
        self.own = self.provider.get_tracer("application").start_as_current_span

    def named(self, name: str) -> list[ReadableSpan]:
        return [span for span in self._ended.get_finished_spans() if span.name == name]

    def lines(self, name: str) -> list[list[str]]:
        """For each span of this name: the names from the root of its trace down to it."""
        spans = {span.context.span_id: span for span in self._ended.get_finished_spans()}

        def line(span: ReadableSpan) -> list[str]:
            return [*(line(spans[span.parent.span_id]) if span.parent else ()), span.name]

        return [line(span) for span in self.named(name)]
