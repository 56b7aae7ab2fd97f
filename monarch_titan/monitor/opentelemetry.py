"""Exports a run as OpenTelemetry traces, using the official SDK."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping

from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.trace import Span, Status, StatusCode
from opentelemetry.util.types import AttributeValue

from monarch_titan.control import events
from monarch_titan.errors import ConfigError, message_of
from monarch_titan.monitor.formats import first_line
from monarch_titan.monitor.outliers import is_refused
from monarch_titan.monitor.replica_summary import FailureSummary
from monarch_titan.monitor.summary import RunSummary

logger = logging.getLogger(__name__)

LAST_SPANS_SECONDS = 3.0
"""Maximum wait at the end of a run for the remaining spans to be sent."""

WARNING_INTERVAL_SECONDS = 3600.0
"""Minimum interval between warnings about an unreachable endpoint."""

EXPORT_LOGGERS = (
    __name__,
    "opentelemetry.exporter.otlp.proto.http.trace_exporter",
    "opentelemetry.sdk._shared_internal",
)
"""Loggers that report failed exports."""


class _RateLimit(logging.Filter):
    """Rate-limits log records: the exporter logs several for each batch that it cannot send."""

    next = 0.0

    def filter(self, record: logging.LogRecord) -> bool:
        if record.created < self.next:
            return False
        self.next = record.created + WARNING_INTERVAL_SECONDS
        return True


_rate_limit = _RateLimit()


class SpanSender:
    """Sends a span for each outer step of each replica and for each recovery.

    Each is a trace of its own, with the run's id. Collectors cut a trace off at a few megabytes.

    Args:
        exporter: destination of the spans; by default configured by the ``OTEL_EXPORTER_OTLP_*`` variables.

    Raises ConfigError if the SDK rejects one of these variables.
    """

    def __init__(self, exporter: SpanExporter | None = None) -> None:
        _rate_limit.next = 0.0
        for name in EXPORT_LOGGERS:
            logging.getLogger(name).addFilter(_rate_limit)
        resource = Resource.create({SERVICE_NAME: "monarch_titan"}).merge(OTELResourceDetector().detect())
        self._provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        try:
            self._provider.add_span_processor(BatchSpanProcessor(exporter or OTLPSpanExporter()))
        except ValueError as error:
            rule = "have OTEL_* variables that its SDK accepts"
            raise ConfigError(
                f"monarch.telemetry.opentelemetry must {rule}, got: {message_of(error)}",
                option="monarch.telemetry.opentelemetry",
            ) from error
        self._tracer = self._provider.get_tracer("monarch_titan")
        self._summary = RunSummary()
        self._run: Span | None = None
        self._run_id = ""

    def __call__(self, event: events.Event) -> None:
        """Handle one event. The last event of a run blocks for up to a few seconds to flush the spans."""
        self._summary(event)
        for failure in self._summary.recovered:
            self._add_recovery(failure, event.time)
        match event:
            case events.RunStarted():
                self._start(event)
            case events.OuterStep():
                self._add_outer_step(event)
            case events.RunFinished():
                self._end(event)

    def _start(self, event: events.RunStarted) -> None:
        self._run_id = event.run_id
        attributes = {
            "dump_folder": event.dump_folder,
            "replicas": event.num_replicas,
            "ranks_per_replica": event.ranks_per_replica,
            "steps": event.steps,
            "method": event.method,
            "device": event.device,
            **{f"version.{package}": version for package, version in event.versions.items()},
        }
        self._run = self._begin_span("run", event.time, attributes)

    def _add_outer_step(self, event: events.OuterStep) -> None:
        attributes = {
            "replica": event.replica,
            "outer_step": event.outer_step,
            "step": event.step,
            "participants": event.participants,
            "committed": event.committed,
            "contributed": event.contributed,
            "bytes": event.bytes,
        }
        error = None if event.committed or is_refused(event) else event.error or "not committed"
        self._add("outer step", event.time - event.seconds, event.time, attributes, error)

    def _add_recovery(self, failure: FailureSummary, end: float, error: str | None = None) -> None:
        event = failure.event
        attributes = {
            "replica": event.replica,
            "attempt": event.attempt,
            "step": event.step,
            "cause": failure.cause,
            "log": event.log,
            "injected": failure.injected,
            **({} if event.rank is None else {"rank": event.rank}),
        }
        self._add("recovery", failure.since, end, attributes, error)

    def _add(
        self, name: str, begin: float, end: float, attributes: Mapping[str, AttributeValue], error: str | None
    ) -> None:
        span = self._begin_span(name, begin, attributes)
        if error is not None:
            span.set_status(Status(StatusCode.ERROR, first_line(error)))
        span.end(_nanoseconds(end))

    def _begin_span(self, name: str, time: float, attributes: Mapping[str, AttributeValue]) -> Span:
        prefixed = {f"monarch_titan.{key}": value for key, value in {"run_id": self._run_id, **attributes}.items()}
        return self._tracer.start_span(name, Context(), attributes=prefixed, start_time=_nanoseconds(time))

    def _end(self, event: events.RunFinished) -> None:
        for failure in self._summary.failures:
            if failure.back is None:
                self._add_recovery(failure, event.time, "the replica did not come back")
        if self._run is not None:
            self._run.set_attribute("monarch_titan.status", event.status)
            if event.status == "failed":
                self._run.set_status(Status(StatusCode.ERROR, event.reason))
            self._run.end(_nanoseconds(event.time))
        # The SDK itself would wait half a minute for an endpoint that does not answer.
        sending = threading.Thread(target=self._provider.shutdown, name="last spans", daemon=True)
        sending.start()
        sending.join(LAST_SPANS_SECONDS)
        if sending.is_alive():
            logger.warning("OpenTelemetry's endpoint does not answer: the last spans of the run are not sent.")


def _nanoseconds(time: float) -> int:
    return int(time * 1e9)
