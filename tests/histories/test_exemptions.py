"""Each exemption has a short history that shows its fault.

If one of these fails because the fault is cured, delete the history, the exemption, and its
sentence in the manual.
"""

from .actions import Call
from .base import HistoryTestCase
from .exemptions import EXEMPTIONS
from .search import Tally, replay

TAGS = ("locks",)


def call(action, **arguments):
    return Call(action, arguments)


def enqueue(name, **options):
    return call("enqueue", name=name, **options)


# A poll of an empty queue runs a round, and starts no job.
ROUND = call("lease", queue="shop-b")
SURVIVOR_IS_DELETED = [
    enqueue("survivor", unique="started"),
    enqueue("duplicate", unique="started"),
    call("lease"),
    call("ack"),
    ROUND,
    call("purge", state="done"),
]
HISTORIES = {
    "throttle_misses_jobs_after_resume": [
        enqueue("held"),
        call("pause", key="charge"),
        call("lease"),
        call("pause", key="shop-a"),
        call("resume", key="charge"),
        enqueue("running", queue="shop-b"),
        call("lease", queue="shop-b"),
        call("throttle", task="charge"),
        call("resume", key="shop-a"),
        call("lease"),
    ],
    "throttle_misses_cancelled_job": [
        enqueue("running"),
        call("lease"),
        call("throttle", task="charge"),
        call("cancel", who="running"),
        enqueue("next"),
        call("lease"),
    ],
    "late_success_frees_keys_of_second_run": [
        enqueue("slow", limit=("limit:one",)),
        call("work", stall=True, meanwhile=2),
        call("wait", seconds=35),
        call("lease"),
        enqueue("next", limit=("limit:one",)),
        call("lease"),
    ],
    "late_success_hides_second_start": [
        enqueue("slow", rate=("rate:api",)),
        call("work", stall=True, meanwhile=4),
        call("wait", seconds=100),
        ROUND,
        call("wait", seconds=100),
        call("lease"),
        enqueue("next", rate=("rate:api",), count=2),
        call("lease", count=2),
    ],
    "duplicate_outlives_its_survivor": [
        *SURVIVOR_IS_DELETED,
        enqueue("dependant", after=("duplicate",)),
    ],
    "outcome_of_deleted_survivor_is_unknown": [
        *SURVIVOR_IS_DELETED,
        enqueue("dependant", after_ended=("duplicate",)),
    ],
    "parent_is_discarded_just_after_its_success": [
        enqueue("parent"),
        call("lease"),
        enqueue("dependant", after=("parent",)),
        call("ack"),
        call("delete", who="parent"),
    ],
    "undo_leaves_once_expired_job": [
        enqueue("expired", expires=10),
        call("wait", seconds=15),
        call("work"),
        call("retry", who="expired"),
        call("cancel_group", group="shop-a"),
        call("undo"),
    ],
    "batch_retry_leaves_merged_member": [
        enqueue("survivor", unique="started"),
        enqueue("duplicate", unique="started", job_id="x"),
        enqueue("member", job_id="x", batch=True),
        ROUND,
        call("retry_batch", name="batch of member", cancelled=True),
    ],
    "batch_retry_reaches_members_survivor": [
        enqueue("duplicate", unique="at_most", job_id="x"),
        enqueue("survivor", unique="at_most"),
        ROUND,
        call("cancel_group", group="charge"),
        enqueue("member", job_id="x", batch=True),
        ROUND,
        call("retry_batch", name="batch of member", cancelled=True),
    ],
    "at_most_counts_from_late_duplicate": [
        enqueue("first", unique="at_most"),
        call("wait", seconds=35),
        enqueue("parent"),
        enqueue("late", unique="at_most", after=("parent",)),
        enqueue("second", unique="at_most"),
        call("lease"),
        call("ack"),
        ROUND,
        enqueue("third", unique="at_most"),
        ROUND,
    ],
}


class ExemptionTests(HistoryTestCase):
    def test_each_exemption_applies_to_its_history_and_is_counted(self):
        self.assertCountEqual(HISTORIES, [exemption.__name__ for exemption in EXEMPTIONS])
        for name, calls in HISTORIES.items():
            with self.subTest(name):
                history = replay(self.clock, calls)
                self.assertIsNotNone(history.breach, "The fault seems to be cured.")
                self.assertEqual(history.breach.exemption, name, history.breach)
                tally = Tally()
                tally.add(0, history)
                self.assertIn(f" 1 {name}", str(tally))
