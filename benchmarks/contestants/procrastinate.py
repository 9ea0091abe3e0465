"""procrastinate: asyncio and psycopg, one job a fetch, LISTEN and NOTIFY."""

import asyncio
import os
import sys

import procrastinate

from benchmarks.harness import servers

from . import contract, work

app = procrastinate.App(
    connector=procrastinate.PsycopgConnector(
        kwargs=servers.postgresql_parameters(os.environ["BENCHMARK_NAME"]),
        min_size=4,
        max_size=20,
    )
)


@app.task(name="noop")
async def noop(number):
    """Do nothing."""
    work.noop()


@app.task(name="stamp")
async def stamp(number):
    """Note when this began."""
    work.stamp(number)


@app.task(name="slow")
def slow(number):
    """Wait for a moment."""
    work.slow(number)


class Contestant(contract.Contestant):
    """Twenty jobs at a time on each of two event loops. Done jobs are deleted."""

    most_jobs = 3000
    processes = 2
    jobs = 20
    delete = "successful"
    tried = ({"processes": 1}, {"jobs": 10}, {"jobs": 50}, {"delete": "never"})

    @property
    def manner(self):
        return f"{self.processes} × event loop, {self.jobs} jobs at a time, deletes: {self.delete}"

    def prepare(self):
        self.runner = asyncio.Runner()
        self.runner.run(self._prepare())

    async def _prepare(self):
        await app.open_async()
        await app.schema_manager.apply_schema_async()

    def enqueue(self, count):
        self.runner.run(self._enqueue(count))

    async def _enqueue(self, count):
        for number in range(count):
            await noop.defer_async(number=number)

    def enqueue_many(self, count):
        given = [{"number": number} for number in range(count)]
        self.runner.run(noop.batch_defer_async(*given))

    def send_stamp(self, number):
        self.runner.run(stamp.defer_async(number=number))

    def enqueue_slow(self, numbers):
        self.runner.run(slow.batch_defer_async(*({"number": number} for number in numbers)))

    def enqueue_limited(self, numbers):
        for number in numbers:
            self.runner.run(slow.configure(lock=str(number)).defer_async(number=number))

    def worker_command(self):
        return self._command(f"--delete-jobs={self.delete}", f"--concurrency={self.jobs}")

    def one_slot_command(self):
        return self._command("--concurrency=1")

    def _command(self, *options):
        command = [sys.executable, "-m", "procrastinate", "--log-level=error"]
        return [*command, f"--app={__name__}.app", "worker", *options]

    def is_empty(self):
        query = (
            "SELECT EXISTS (SELECT FROM procrastinate_jobs"
            " WHERE status IN ('todo', 'doing')) AS found"
        )
        return not self.runner.run(app.connector.execute_query_one_async(query))["found"]

    def close(self):
        self.runner.run(app.close_async())
        self.runner.close()
