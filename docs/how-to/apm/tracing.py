"""Shows jobs in New Relic or Elastic APM."""

from contextlib import contextmanager


class NewRelicMiddleware:
    allows_shared_calls = True

    def run(self, job):
        from newrelic import agent

        return agent.BackgroundTask(agent.application(), job.handler_name)


class ElasticMiddleware:
    allows_shared_calls = True

    @contextmanager
    def run(self, job):
        import elasticapm

        client = elasticapm.get_client()
        client.begin_transaction("job")
        try:
            yield
        except Exception:
            client.capture_exception()
            raise
        finally:
            client.end_transaction(job.handler_name)
