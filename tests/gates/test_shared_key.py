"""Who gets a key that two queues share, for every state of their workers.

The job in queue "holder" reaches the key before the one in queue "waiter".
"""

from django.test import TestCase, tag

from django_nobroker import Job, Limit, Queue
from django_nobroker.models import KeyControl, Ticket, WorkerProcess

from .base import admit
from .simulation import SimulationMixin

# The seconds of each job that a worker has in a queue of its own, which it serves last.
IDLE, SHORT, LONG, SEVERAL = (), (2,) * 30, (24,), (10,) * 6
BACKLOG = (2,) * 6
H, W = "holder", "waiter"

# The queues that have a backlog, for each column of the table.
BACKLOGS = [(), (H,), (W,), (H, W)]
# The workers, and whose job starts first.
TABLE = [
    ({"holder waiter": IDLE}, [H, W, H, H]),
    ({"holder waiter": SHORT}, [H, W, H, H]),
    ({"holder waiter": LONG}, [H, W, H, H]),
    ({"waiter holder": IDLE}, [H, W, H, W]),
    ({"waiter holder": SHORT}, [H, W, H, W]),
    ({"waiter holder": LONG}, [H, W, H, W]),
    ({H: IDLE, W: IDLE}, [H, W, H, H]),
    ({H: IDLE, W: SHORT}, [H, W, H, H]),
    ({H: IDLE, W: LONG}, [H, H, H, H]),
    ({H: SHORT, W: IDLE}, [H, W, H, H]),
    ({H: SHORT, W: SHORT}, [H, W, H, H]),
    ({H: SHORT, W: LONG}, [H, H, H, H]),
    ({H: LONG, W: IDLE}, [H, W, H, W]),
    ({H: LONG, W: SHORT}, [H, W, H, W]),
    ({H: LONG, W: LONG}, [H, W, H, H]),
    ({H: IDLE, "waiter holder": IDLE}, [H, W, H, H]),
    ({H: IDLE, "waiter holder": SHORT}, [H, W, H, H]),
    ({H: IDLE, "waiter holder": LONG}, [H, H, H, H]),
    ({"holder waiter": SEVERAL}, [H, W, H, H]),
    ({"waiter holder": SEVERAL}, [H, W, H, W]),
    ({H: IDLE, W: SEVERAL}, [H, W, H, H]),
    ({H: SHORT, W: SEVERAL}, [H, W, H, H]),
    ({H: SEVERAL, W: IDLE}, [H, W, H, W]),
    ({H: SEVERAL, W: SEVERAL}, [H, W, H, H]),
    ({H: IDLE, "waiter holder": SEVERAL}, [H, W, H, H]),
]


@tag("any-database")
class SharedKeyTests(SimulationMixin, TestCase):
    def starts(self, workers, backlogs):
        """Yield the queues of the two jobs with the key, as they start."""
        for model in (Job, Ticket, KeyControl, WorkerProcess):
            model.objects.all().delete()
        self.workers = []
        for number, (queues, jobs) in enumerate(workers.items()):
            Queue(f"own-{number}").enqueue_many([{"seconds": one} for one in jobs])
            self.add_worker(*queues.split(), f"own-{number}")
        self.tick()
        self.tick()
        for queue in backlogs:
            Queue(queue).enqueue_many([{"seconds": one} for one in BACKLOG])
        for queue in (H, W):
            Queue(queue).enqueue({"seconds": 0}, limit=Limit(1, key="erp"))
            admit()
        for _ in range(90):
            self.started.clear()
            self.tick(1)
            yield from (job.queue for job in self.started if job.gated)

    @tag("exhaustive")
    def test_key_does_not_go_to_a_worker_in_a_long_job(self):
        self.assertEqual(next(self.starts({H: IDLE, W: LONG}, [H])), H)

    def test_key_goes_to_a_worker_on_short_jobs(self):
        self.assertEqual(next(self.starts({H: IDLE, W: SHORT}, [H])), W)

    @tag("exhaustive")
    def test_table(self):
        for row, (workers, firsts) in enumerate(TABLE):
            for backlogs, first in zip(BACKLOGS, firsts, strict=True):
                with self.subTest(row=row, backlogs=backlogs):
                    starts = self.starts(workers, backlogs)
                    self.assertEqual(next(starts), first)
                    self.assertNotEqual(next(starts), first)
