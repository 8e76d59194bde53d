"""Trace the jobs of an app with OpenTelemetry, from ``enqueue`` through the worker.

A job's headers carry what the global propagator injects: by default the W3C trace context and baggage. Span
and attribute names follow OpenTelemetry's semantic conventions for messaging.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from opentelemetry import propagate, trace
from opentelemetry.context import Context, attach
from opentelemetry.trace import (
    Link,
    NonRecordingSpan,
    Span,
    SpanKind,
    Status,
    StatusCode,
    Tracer,
)

from raftq.app import App
from raftq.jobs.current import CurrentJob, current_jobs
from raftq.jobs.handles import Job
from raftq.worker.exceptions import Snooze
from raftq.workflows.attempts import running_step


def trace_jobs(app: App, provider: trace.TracerProvider | None = None) -> None:
    """Create a span for each job that this program enqueues, each run of a job, and each attempt of a step.

    The spans of a job belong to one trace, even if they come from different programs. The call of a batch with several
    jobs has one span in a trace of its own, which links to each of theirs.

    Args:
        app: the app whose jobs are traced.
        provider: where the spans go. Default: the global tracer provider.
    """
    tracer = trace.get_tracer("raftq", tracer_provider=provider)

    @app.headers
    def create(job: Job[Any] | None) -> dict[str, str]:
        headers: dict[str, str] = {}
        if job is not None:  # the runs of a schedule would make one endless trace
            with _span(tracer, "create", job.function.queue, [job.id]):
                propagate.inject(headers)
        return headers

    @app.middleware
    def process(job: CurrentJob) -> Iterator[None]:
        span_context = trace.INVALID_SPAN_CONTEXT
        jobs = [job] if running_step.get() else current_jobs()
        senders = [propagate.extract(each.headers) for each in jobs]
        attach(propagate.extract(job.headers))  # for its baggage
        try:
            with _span(tracer, "process", job.queue, [each.id for each in jobs], senders) as span:
                if step := running_step.get():
                    span.update_name(f"step {step.name}")
                    span.set_attribute("raftq.step.key", step.key)
                span_context = span.get_span_context()
                yield
        finally:
            # The worker logs the outcome of the run after this point, and that log line needs the trace ids. The
            # context is never detached, because each run has its own context variables.
            attach(trace.set_span_in_context(NonRecordingSpan(span_context)))


@contextmanager
def _span(
    tracer: Tracer, operation: str, queue: str, ids: Sequence[str], senders: Sequence[Context] = ()
) -> Iterator[Span]:
    """Run the ``with`` block in a producer's span or, given ``senders``, in a consumer's span that links to theirs."""
    linked = [trace.get_current_span(sender).get_span_context() for sender in senders]
    is_batch = len(ids) > 1
    with tracer.start_as_current_span(
        f"{operation} {queue}",
        context=Context() if is_batch else next(iter(senders), None),
        kind=SpanKind.CONSUMER if senders else SpanKind.PRODUCER,
        attributes={
            "messaging.system": "raftq",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": queue,
            **(
                {"messaging.batch.message_count": len(ids)}
                if is_batch
                else {"messaging.message.id": ids[0]}
            ),
        },
        links=[Link(context) for context in linked if context.is_valid],
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        try:
            yield span
        except Snooze:  # not an error: the job asks to run again later
            raise
        except Exception as error:
            span.record_exception(error)
            span.set_attribute("error.type", type(error).__qualname__)
            span.set_status(Status(StatusCode.ERROR, str(error)))
            raise
