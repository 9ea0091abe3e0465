"""A backlog that uses every feature, and what workers, a site and operators do with it."""

from datetime import timedelta
from unittest import mock

from django.db.models import QuerySet
from django.utils import timezone

from django_nobroker import Batch, Job, Limit, Queue, Rate, Unique, send
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import AttemptLog, Ticket
from django_nobroker.reports.gates import Gate
from django_nobroker.reports.jobs.states import FILTERS
from django_nobroker.transitions import pause_task, resume_task, throttle_task
from django_nobroker.transitions.gates import controls
from django_nobroker.transitions.gates.admission import run_round
from django_nobroker.values.chunks import chunked
from django_nobroker.worker.claiming import look_ahead
from django_nobroker.worker.execution.pipeline import run_attempt
from tests.support.workbench import Bench

from .sent import ALIAS
from .tasks import await_message, collect, echo, unreliable

SIZE = 3000
HOUR = 3600
# A long key makes the indexes of gates as deep as a much larger backlog would.
KEY = "api" * 40
API = Limit(100, key=KEY)
# The options of the jobs in each queue, and their number.
QUEUES = {
    "plain": ({}, SIZE),
    "key": ({"limit": API}, SIZE),
    "rival": ({"limit": API}, 20),
    "keys": ({"limit": [Limit(1, key="shop:{number}"), Limit(50, key="erp")]}, SIZE // 10),
    "rate": ({"rate": Rate(30, per=HOUR, key="mail")}, SIZE // 10),
    "unique": ({"unique": Unique()}, SIZE // 30),
    "ordered": ({"ordered": "shop:{number}"}, SIZE // 10),
    "expiring": ({"expires": HOUR}, SIZE // 10),
}


def enqueue(queue, count, task=echo, **options):
    """Enqueue tasks, of which every two have the same argument."""
    calls = [((number // 2,), {}) for number in range(count)]
    return task.using(queue_name=queue, **options).enqueue_many(calls)


def run_rounds():
    while Ticket.objects.filter(check_at__lte=Now()).exists():
        run_round(ALIAS)


def end(queue, state):
    """End the waiting jobs of a queue without running them, and have rounds see that."""
    jobs = Queue(queue).jobs.filter(state="ready")
    gated = list(jobs.filter(gated=True).order_by("pk").values_list("pk", flat=True))
    jobs.update(state=state, finished_at=Now(), attempts=1)
    for ids in chunked(gated, 100):
        run_round(ALIAS, ids)


def poll(bench):
    """Claim jobs, run them and save their outcomes."""
    ended = []
    for claimed in bench.claimer.claim():
        bench.context.handlers.tasks.assign(claimed)
        assert claimed.begin()
        bench.claimed_jobs.finish(run_attempt(claimed), ended.append)
    bench.completer.settle(ended, bench.db)


def first(queue, count, state="ready"):
    """Select the oldest jobs of a queue by their IDs, as an action of the admin does."""
    ids = Queue(queue).jobs.filter(state=state).order_by("pk").values_list("pk", flat=True)
    return Job.objects.filter(pk__in=list(ids[:count]))


class Backlog:
    """Each public method is one kind of work. `test_backlog` measures them."""

    def __init__(self, client, advance_clock):
        self._client = client
        self._advance_clock = advance_clock

    def arrive(self):
        for queue, (options, count) in QUEUES.items():
            enqueue(queue, count, **options)
        for subject in ("shop:1", "shop:2"):
            enqueue("followers", SIZE // 10, unique=Unique(key=KEY), subject=subject)
        enqueue("later", SIZE, run_after=timezone.now() + timedelta(days=1))
        enqueue("unreliable", 60, unreliable, limit=Limit(30, key="flaky"))
        enqueue("messages", 30, await_message)
        [self.parent] = enqueue("parent", 1)
        enqueue("children", SIZE // 6, after=self.parent)
        [self.child] = enqueue("child", 1, collect, after=enqueue("parents", 100))
        enqueue("pair", 2, collect, after=enqueue("pair", 2))
        with Batch() as self.batch:
            enqueue("batch", SIZE // 3, batch=self.batch)
            enqueue("callback", 1, collect, after=self.batch)
        with Batch() as self.failed:
            enqueue("outage", SIZE // 6, batch=self.failed)

    def log(self):
        AttemptLog.objects.bulk_create(
            AttemptLog(job=pk, fence=1, attempt=1, leased_at=created_at, text="[]")
            for pk, created_at in first("plain", SIZE).values_list("pk", "created_at")
        )

    def admit(self):
        run_rounds()
        end("outage", "dead")

    def work(self):
        # These holders have gone unclaimed, so a search for idle keys finds them.
        # Django's own update(), because only the package's statements are measured.
        holders = Job.objects.due().filter(gated=True)
        QuerySet.update(holders, available_at=Ahead(-60), progress_at=None)
        for queue in (*QUEUES, "unreliable", "messages", "pair", "batch", "followers"):
            bench = Bench(queues=[queue], concurrency=5)
            bench.context.admitter.note_gates()
            for _ in range(2):
                self._advance_clock(10)
                poll(bench)

    def throttle(self):
        enqueue("held", SIZE // 2)
        pause_task(ALIAS, echo)
        throttle_task(ALIAS, echo, 2)

    @mock.patch.object(look_ahead, "WINDOW", SIZE // 30)
    def hold(self):
        # The jobs in the second queue also have a limit of their own.
        for queue in ("held", "key"):
            bench = Bench(queues=[queue], concurrency=5)
            for _ in range(3):
                self._advance_clock(10)
                poll(bench)

    def resume(self):
        resume_task(ALIAS, echo)

    def maintain(self):
        abandoned = [job.pk for queue in ("plain", "key") for job in Queue(queue).lease(5)]
        Job.objects.filter(pk__in=abandoned).update(lease_expires_at=Ahead(-HOUR))
        first("expiring", 5).update(expires_at=Ahead(-1))
        for queue in ("plain", "batch"):
            first(queue, 5, "done").update(finished_at=Ahead(-1000 * HOUR))
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.tick()
        bench.context.admitter.note_gates()
        bench.context.admitter.has_work()

    def call(self):
        for queue, (options, _) in QUEUES.items():
            result = echo.using(queue_name=queue, **options).enqueue(1)
            result.refresh()
            echo.using(queue_name="followers", after=result).enqueue(1)
        queue = Queue("manual")
        for name in "aabc":
            queue.enqueue(name, job_id=name, subject="shop.order:1", limit=Limit(5))
        queue.get("a")
        done, failed = queue.lease(2)
        queue.progress(done, 0.5)
        queue.ack(queue.extend(done, HOUR))
        queue.nack(failed, delay=HOUR)
        queue.cancel("c")
        for job in Queue("messages").jobs.delayed().order_by("pk")[:3]:
            assert send(job, "go")

    def monitor(self):
        self.batch.progress()
        Queue("plain").stats()
        for url in ("/health", "/health/ready", "/metrics"):
            assert self._client.get(url).status_code in (200, 503), url

    def browse(self):
        related = f"after={self.parent.id}", f"parent_of={self.child.id}", f"batch={self.batch.id}"
        states = "", "&state=blocked", "&state=due"
        for page in (
            *("job/", "job/?q=4711", "job/?queue=key", "job/failing/", "job/tasks/", "job/gates/"),
            *("job/?since=2020-01-01", "job/?since=2020-01-01&q=echo"),
            *("job/overview/", "job/?q=echo+4711", "job/?failed_since=2020-01-01"),
            f"job/tasks/{echo.module_path}/",
            *("deadletter/", "deadletter/groups/", "queuecontrol/", "workerprocess/"),
            *("batchrecord/", f"batchrecord/{self.batch.id}/change/"),
            *(f"job/?state={state}" for state in FILTERS),
            *(f"job/?{query}{state}" for query in related for state in states),
            *(f"job/gates/{Gate(name).slug}/" for name in (f"limit:{KEY}", "limit:erp")),
            *(f"job/{job.id}/change/" for job in (self.parent, self.child)),
            f"job/{self.parent.id}/graph/",
        ):
            assert self._client.get(f"/admin/nobroker/{page}").status_code == 200, page

    def operate(self):
        for change in (
            Queue("key").pause,
            Queue("key").resume,
            lambda: controls.resize_key(ALIAS, KEY, 10),
            lambda: controls.pause_key(ALIAS, "erp"),
            lambda: controls.resume_key(ALIAS, "erp"),
            first("later", 200).run_now,
            first("key", 200).cancel,
            Queue("key").jobs.retry,
            first("outage", 100, "dead").skip,
            self.failed.retry,
            self.batch.cancel,
            lambda: self.batch.retry(cancelled=True),
            Queue("parent").jobs.cancel,
            Queue("parent").jobs.skip,
            Queue("ordered").jobs.rerun,
            Queue("ordered").purge,
        ):
            assert change(), change
            run_rounds()
