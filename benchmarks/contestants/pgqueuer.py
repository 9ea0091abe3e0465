"""pgqueuer: asyncio and asyncpg, batches in both directions, LISTEN and NOTIFY."""

import asyncio
import contextlib
import os
import sys
from datetime import timedelta

import asyncpg
import uvloop
from pgqueuer import AsyncpgDriver, AsyncpgPoolDriver, PgQueuer, Queries, run

from benchmarks.harness import servers

from . import contract, work


def parameters():
    """Return how asyncpg connects to the database of this run."""
    known = servers.postgresql_parameters(os.environ["BENCHMARK_NAME"])
    known["database"] = known.pop("dbname")
    return known


@contextlib.asynccontextmanager
async def create():
    """Make what a worker runs."""
    async with asyncpg.create_pool(**parameters(), min_size=4, max_size=10) as pool:
        queuer = PgQueuer(AsyncpgPoolDriver(pool))

        @queuer.entrypoint("noop")
        async def noop(job):
            work.noop()

        @queuer.entrypoint("stamp")
        async def stamp(job):
            work.stamp(int(job.payload))

        yield queuer


class Contestant(contract.Contestant):
    """Large batches, on uvloop, which its own command takes where it is installed."""

    batch = 500
    tried = ({"batch": 100}, {"batch": 1000}, {"processes": 2})

    @property
    def manner(self):
        return f"{self.processes} × event loop (uvloop), asyncpg, batches of {self.batch}"

    def prepare(self):
        self.runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self.connection = self.runner.run(asyncpg.connect(**parameters()))
        self.queries = Queries(AsyncpgDriver(self.connection))
        self.runner.run(self.queries.install())

    def enqueue(self, count):
        self.runner.run(self._enqueue(count))

    async def _enqueue(self, count):
        for number in range(count):
            await self.queries.enqueue("noop", b"%d" % number)

    def enqueue_many(self, count):
        payloads = [b"%d" % number for number in range(count)]
        self.runner.run(self.queries.enqueue(["noop"] * count, payloads, [0] * count))

    def send_stamp(self, number):
        self.runner.run(self.queries.enqueue("stamp", b"%d" % number))

    def worker_command(self):
        # This module: the `pgq run` of this release ends with an error under a newer typer.
        return [sys.executable, "-m", __name__, str(self.batch)]

    def is_empty(self):
        query = "SELECT NOT EXISTS (SELECT FROM pgqueuer WHERE entrypoint = 'noop')"
        return self.runner.run(self.connection.fetchval(query))

    def close(self):
        self.runner.run(self.connection.close())
        self.runner.close()


if __name__ == "__main__":
    batch = int(sys.argv[1])
    uvloop.run(run(create, batch_size=batch, dequeue_timeout=timedelta(seconds=1)))
