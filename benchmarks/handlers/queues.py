"""How each queue enqueues and runs a workload. As a program, this is the worker."""

import asyncio
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import django

from . import workloads


class Bare:
    """Threads without a queue: the limit for all the others."""

    def __init__(self, workload, jobs):
        self.workload = workload
        self.numbers = range(jobs)

    def enqueue(self):
        """Enqueue all jobs."""

    def work(self, threads):
        """Run jobs until the process is stopped."""
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(lambda number: workloads.run(self.workload, number), self.numbers))
        signal.pause()


class Nobroker(Bare):
    """For the atomic workload, the job's acknowledgement is part of the transaction."""

    def enqueue(self):
        from django_nobroker import Queue

        Queue().enqueue_many(self.numbers)

    def work(self, threads):
        from django_nobroker import Worker, policy

        @policy(atomic=self.workload == "atomic")
        def handler(job):
            workloads.run(self.workload, job.payload)

        Worker("default", handler, concurrency=threads).run()


class Celery(Bare):
    """On Redis, with late acknowledgements and its default pool: a process for each slot."""

    def __init__(self, workload, jobs):
        from benchmarks.contestants.celery import app

        super().__init__(workload, jobs)
        # Otherwise Celery may reconnect to the database for every task.
        app.conf.update(CELERY_DB_REUSE_MAX=1_000_000)
        self.app, self.task = app, app.task(name="run")(workloads.run)

    def enqueue(self):
        for number in self.numbers:
            self.task.delay(self.workload, number)

    def work(self, threads):
        without = [f"--without-{what}" for what in ("gossip", "mingle", "heartbeat")]
        self.app.worker_main(["worker", f"--concurrency={threads}", "--loglevel=ERROR", *without])


class Procrastinate(Bare):
    """Runs sync tasks on the event loop's default executor."""

    def __init__(self, workload, jobs):
        from benchmarks.contestants.procrastinate import app

        super().__init__(workload, jobs)
        self.app, self.task = app, app.task(name="run")(workloads.run)

    def enqueue(self):
        asyncio.run(self._enqueue())

    async def _enqueue(self):
        async with self.app.open_async():
            await self.app.schema_manager.apply_schema_async()
            jobs = [{"workload": self.workload, "number": number} for number in self.numbers]
            await self.task.batch_defer_async(*jobs)

    def work(self, threads):
        asyncio.run(self._work(threads))

    async def _work(self, threads):
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(threads))
        async with self.app.open_async():
            await self.app.run_worker_async(concurrency=threads)


QUEUES = {
    "bare threads": Bare,
    "django-nobroker": Nobroker,
    "Celery": Celery,
    "procrastinate": Procrastinate,
}

if __name__ == "__main__":
    django.setup()
    name, workload, jobs, threads = sys.argv[1:]
    QUEUES[name](workload, int(jobs)).work(int(threads))
