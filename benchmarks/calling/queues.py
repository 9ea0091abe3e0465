"""How each queue enqueues and runs the slow calls. As a program, this is the worker.

All event loops are uvloop's, and all jobs use Django's ORM.
"""

import asyncio
import os
import sys
from contextlib import asynccontextmanager
from datetime import timedelta

import django
import uvloop
from django.conf import settings
from django.core.management import call_command, execute_from_command_line

from benchmarks.harness import servers

from . import jobs

# The connections that the jobs of a process share, where that can be chosen.
CONNECTIONS = 10


class Nobroker:
    """Runs an async task, with --shared-connections."""

    options = (f"--shared-connections={CONNECTIONS}",)

    def enqueue(self, count):
        """Create the queue's tables, and enqueue the jobs."""
        from . import tasks

        call_command("migrate", "nobroker", verbosity=0)
        tasks.ask.enqueue_many(([number], {}) for number in range(count))

    def work(self, slots, processes):
        """Run jobs until the process is stopped."""
        asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
        forks = [f"--processes={processes}", "--preload"] if processes > 1 else []
        options = [f"-c{slots}", "-v0", *forks, *self.options]
        execute_from_command_line(["django", "nobroker_work", *options])


class UnsharedNobroker(Nobroker):
    """Each job keeps a connection of its own."""

    options = ()


class Procrastinate:
    """Deletes done jobs. The queries of all jobs go through one thread."""

    def __init__(self):
        import procrastinate

        parameters = servers.postgresql_parameters(os.environ["BENCHMARK_NAME"])
        connector = procrastinate.PsycopgConnector(kwargs=parameters)
        self.app = procrastinate.App(connector=connector)
        self.task = self.app.task(name="ask")(jobs.run)

    def enqueue(self, count):
        asyncio.run(self._enqueue(count))

    async def _enqueue(self, count):
        async with self.app.open_async():
            await self.app.schema_manager.apply_schema_async()
            await self.task.batch_defer_async(*({"number": number} for number in range(count)))

    def work(self, slots, processes):
        uvloop.run(self._work(slots))

    async def _work(self, slots):
        async with self.app.open_async():
            await self.app.run_worker_async(concurrency=slots, delete_jobs="successful")


class PgQueuer:
    """Claims in batches. The queries of all jobs go through one thread."""

    def enqueue(self, count):
        asyncio.run(self._enqueue(count))

    async def _enqueue(self, count):
        from pgqueuer import Queries

        async with self._driver() as driver:
            queries = Queries(driver)
            await queries.install()
            payloads = [b"%d" % number for number in range(count)]
            await queries.enqueue(["ask"] * count, payloads, [0] * count)

    def work(self, slots, processes):
        uvloop.run(self._work(slots))

    async def _work(self, slots):
        import pgqueuer

        async with self._driver() as driver:
            queuer = pgqueuer.PgQueuer(driver)

            @queuer.entrypoint("ask")
            async def ask(job):
                await jobs.run(int(job.payload))

            await queuer.run(
                # At least its default of 10, but it refuses more than half of the slots.
                batch_size=max(1, min(10, slots // 2), slots // 10),
                max_concurrent_tasks=slots,
                dequeue_timeout=timedelta(seconds=0.1),
            )

    @asynccontextmanager
    async def _driver(self):
        import asyncpg
        from pgqueuer import AsyncpgPoolDriver

        from benchmarks.contestants.pgqueuer import parameters

        async with asyncpg.create_pool(**parameters(), min_size=2, max_size=4) as pool:
            yield AsyncpgPoolDriver(pool)


class Celery:
    """A thread for each slot, late acknowledgements, and Django's pool."""

    def __init__(self):
        from benchmarks.contestants.celery import app

        self.app = app
        self.task = app.task(name="ask")(jobs.run_on_thread)

    def enqueue(self, count):
        for number in range(count):
            self.task.delay(number)

    def work(self, slots, processes):
        from benchmarks.contestants.celery import worker_arguments

        database = settings.DATABASES["default"]
        database["CONN_MAX_AGE"] = 0
        database["OPTIONS"]["pool"] = {"min_size": CONNECTIONS, "timeout": 600}
        self.app.worker_main(worker_arguments("threads", slots))


if __name__ == "__main__":
    django.setup()
    name, *sizes = sys.argv[1:]
    if jobs.CASE.calls_api and name != "Celery":
        # Otherwise the first job would import it, and that would be timed.
        import aiohttp  # noqa: F401
    globals()[name]().work(*map(int, sizes))
