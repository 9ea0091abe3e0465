"""Shows jobs in Datadog, and drops the worker's polls."""

from ddtrace.trace import TraceFilter, tracer
from django.dispatch import receiver

from django_nobroker.signals import worker_started


class DatadogMiddleware:
    allows_shared_calls = True

    def run(self, job):
        return tracer.trace("nobroker.job", resource=job.handler_name, span_type="worker")


class DropPolls(TraceFilter):
    def process_trace(self, trace):
        is_query = trace[0].name.endswith((".query", ".commit", ".rollback"))
        return None if is_query and not trace[0].parent_id else trace


@receiver(worker_started)
def drop_polls(**kwargs):
    tracer.configure(trace_processors=[DropPolls()])
