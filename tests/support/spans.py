"""Records spans with OpenTelemetry's SDK, in memory."""

import contextlib

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import octopii.otel


class Spans:
    """The spans of one provider."""

    def __init__(self, **settings):
        self.provider, self._exporter = TracerProvider(shutdown_on_exit=False, **settings), InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.request = self.provider.get_tracer("test").start_as_current_span

    @property
    def finished(self):
        """In the order of their ends."""
        return self._exporter.get_finished_spans()

    def named(self, name):
        """Return the spans with a name."""
        return [span for span in self.finished if span.name == name]

    def paths(self):
        """Return the `paths` of all spans."""
        return paths(
            (span.context.span_id, span.parent and span.parent.span_id, span.name, span.attributes)
            for span in self.finished
        )


def paths(spans):
    """Return "root > child > name !error" for each id, parent's id, name and attributes, in sorted order."""
    by_id = {span_id: rest for span_id, *rest in spans}

    def path(span_id):
        if span_id not in by_id:
            return "(remote)"
        parent, name, attributes = by_id[span_id]
        label = f"{name} !{attributes['error.type']}" if "error.type" in attributes else name
        return f"{path(parent)} > {label}" if parent else label

    return sorted(map(path, by_id))


@contextlib.contextmanager
def recording(**settings):
    """Instrument Octopii for a block. `settings` are those of the provider."""
    spans = Spans(**settings)
    octopii.otel.instrument(tracer_provider=spans.provider)
    try:
        yield spans
    finally:
        octopii.otel.uninstrument()


@pytest.fixture
def spans():
    """The spans of this test."""
    with recording() as recorded:
        yield recorded
