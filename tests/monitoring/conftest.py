"""An OpenTelemetry SDK that collects spans in memory."""

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from actors.monitoring.tracing import Tracing


class Spans(InMemorySpanExporter):
    def of(self, kind):
        return [span for span in self.get_finished_spans() if span.kind.name == kind]


@pytest.fixture
def spans():
    return Spans()


@pytest.fixture
def tracing(spans):
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    return Tracing(provider)
