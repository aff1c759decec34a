"""A span for each attempt, in programs that have set up an OpenTelemetry tracer provider."""

# ruff: noqa: PLC0415 - OpenTelemetry is optional, and slow to import

import contextlib
import logging
import os
import sys
from collections.abc import Iterator
from typing import Any

lazy from opentelemetry import trace
lazy from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from tocsin._tracing import propagation
from tocsin._tracing.propagation import API_MODULE
from tocsin.context import Context
from tocsin.errors import AttemptFailed, Snooze

log = logging.getLogger("tocsin.worker")


def enabled() -> bool:
    if API_MODULE not in sys.modules:
        return False

    idle = trace.ProxyTracerProvider, trace.NoOpTracerProvider
    return not isinstance(trace.get_tracer_provider(), idle)


@contextlib.contextmanager
def attempt_span(context: Context) -> Iterator[None]:
    parent = _remote(context.trigger_traceparent, context.tracestate)
    with trace.get_tracer("tocsin").start_as_current_span(
        f"process {context.handler}",
        parent,
        kind=trace.SpanKind.CONSUMER,
        attributes={
            f"tocsin.{name}": getattr(context, name)
            for name in ("job", "run", "queue", "attempt", "fencing_token", "worker_id", "trace_id")
        },
        # Error messages contain the job's output, which only operators may read.
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        if own := propagation.current():
            vars(context).update(span_traceparent=own[0], tracestate=own[1])
        try:
            yield
        except BaseException as error:
            cause = context.stopped or error
            if isinstance(cause, Snooze):
                span.set_attribute("tocsin.snoozed", True)
                raise
            kind = cause.kind if isinstance(cause, AttemptFailed) else type(cause).__qualname__
            span.set_attribute("error.type", kind)
            span.set_status(trace.StatusCode.ERROR)
            raise


@contextlib.contextmanager
def continued(context: Context) -> Iterator[None]:
    """In a handler's own process, makes the attempt's span the parent of new spans."""
    if API_MODULE not in sys.modules:
        yield
        return

    parent = _remote(context.span_traceparent or context.trigger_traceparent, context.tracestate)
    with trace.use_span(trace.get_current_span(parent)):
        yield


def _remote(traceparent: str, tracestate: str) -> Any:
    headers = {"traceparent": traceparent, "tracestate": tracestate}
    return TraceContextTextMapPropagator().extract(headers)


def export_if_configured() -> None:
    """Sets up OTLP over HTTP for a built-in worker, if the environment names an endpoint."""
    if not _otlp_setting("ENDPOINT") or enabled():
        return
    if "otlp" not in (os.environ.get("OTEL_TRACES_EXPORTER") or "otlp"):
        return
    if _otlp_setting("PROTOCOL") not in ("", "http/protobuf"):
        log.warning("spans are not exported: the only supported OTLP protocol is http/protobuf")
        return
    try:
        from opentelemetry import trace
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor

        resource = Resource.create()
        if str(resource.attributes["service.name"]).startswith("unknown_service"):
            resource = resource.merge(Resource({"service.name": "tocsin-worker"}))
        provider = TracerProvider(resource=resource)
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        trace.set_tracer_provider(provider)
    except ImportError:
        log.warning("spans are not exported: install Tocsin with the otel extra")
    except ValueError as error:
        log.warning("spans are not exported: invalid OTEL_ variable: %s", error)


def _otlp_setting(name: str) -> str:
    specific = os.environ.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}")
    return specific or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}", "")
