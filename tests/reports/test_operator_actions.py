"""Each action of an operator under each alarm: only those that remove its cause end it."""

from contextlib import ExitStack, contextmanager, suppress

from django.core.management import CommandError
from django.db import connection
from django.test import TestCase, tag

from django_nobroker import Job, QueueError, transitions
from django_nobroker.admin import operations
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Schedule
from django_nobroker.reports import health
from django_nobroker.reports.health import Kind
from django_nobroker.transitions import periodic, schedule_changes
from tests.support import incidents
from tests.support.commands import nobroker
from tests.support.incidents import KEY, QUEUE, TASK
from tests.support.rows import HOUR
from tests.support.work import Quiet

BYSTANDER = "bystander"
LONG_AGO = {name: Ahead(-2 * HOUR) for name in ("created_at", "available_at")}
KILLED = {
    **LONG_AGO,
    "state": "leased",
    "attempts": 1,
    "fence": 1,
    "leased_by": "killed",
    "leased_at": Ahead(-2 * HOUR),
    "lease_expires_at": Ahead(-HOUR),
}
# Other jobs of the queue, which cause none of its alarms but `expired_lease`.
BYSTANDERS = (
    KILLED,
    {**KILLED, "max_attempts": 1},
    {"available_at": Ahead(HOUR)},
    *(
        {**LONG_AGO, "state": state, "finished_at": Ahead(-2 * HOUR)}
        for state in ("done", "dead", "cancelled")
    ),
)
OPERATIONS = [one for one in vars(operations).values() if isinstance(one, operations.Operation)]


def on_jobs(operation, jobs):
    chosen = {"priority": 1} if operation is operations.PRIORITY else {}
    return lambda: operation.run(jobs().filter(state__in=operation.states), **chosen)


def on_schedules(action):
    return lambda: [
        action("default", name) for name in Schedule.objects.values_list("pk", flat=True)
    ]


def actions():
    """Return each action by its name. Those on jobs apply to the scene's, or to the bystanders."""
    groups = {
        "": lambda: Job.objects.using("default").exclude(task=BYSTANDER),
        " others": lambda: Job.objects.using("default").filter(task=BYSTANDER),
    }
    return {
        **{
            operation.name + group: on_jobs(operation, jobs)
            for operation in OPERATIONS
            for group, jobs in groups.items()
        },
        "recover": lambda: nobroker("recover"),
        "pause queue": lambda: transitions.pause("default", QUEUE),
        "pause and resume queue": lambda: (
            transitions.pause("default", QUEUE),
            transitions.resume("default", QUEUE),
        ),
        "pause task": lambda: transitions.pause_task("default", TASK),
        "throttle task": lambda: transitions.throttle_task("default", TASK, 1),
        "resume task": lambda: transitions.resume_task("default", TASK),
        "pause key": lambda: transitions.pause_key("default", KEY),
        "resize key": lambda: transitions.resize_key("default", KEY, 5),
        "run schedule": on_schedules(periodic.run_now),
        "pause schedule": on_schedules(schedule_changes.pause_schedule),
    }


# Without waiting jobs, or while somebody has paused them, nothing is wrong with a queue.
GIVE_UP = {"cancel", "terminate", "pause queue"}
# A failed job that is retried counts again if it fails again.
DEAL_WITH = {"retry", "restart", "discard"}
# The actions that end each alarm. No action ends the others.
ENDED_BY = {
    "no_worker": GIVE_UP,
    "no_http_worker": GIVE_UP,
    "stalled": GIVE_UP,
    "expired_lease": {"recover", "pause queue"},
    # The scene only mocks the lock, which would keep these from writing.
    "locked_too_long": {"recover", "pause queue"},
    "dead_blocker": {*GIVE_UP, *DEAL_WITH, "skip"},
    "hung_holder": GIVE_UP,
    "unadmitted": GIVE_UP,
    "late": {"pause schedule"},
    # Running the schedule replaces the scene's job, which is in the wrong queue.
    "skipping": {"cancel", "terminate", "pause schedule", "pause task", "run schedule"},
    "crashing": {*GIVE_UP, "pause task"},
    "failing_task": {*GIVE_UP, "pause task"},
    "unknown_task": {*GIVE_UP, "pause task"},
    "failing_schedule": {*DEAL_WITH, "skip", "pause schedule"},
    "expiring_task": {*DEAL_WITH, "pause queue"},
    "long_wait": {*GIVE_UP, "pause task", "throttle task"},
    "long_pause": {"resume task", "throttle task"},
}


@contextmanager
def undone():
    # Not atomic(), inside which no job can be leased.
    savepoint = connection.savepoint()
    try:
        yield
    finally:
        connection.savepoint_rollback(savepoint)


def is_raised(alarm):
    return any(one.kind.key == alarm for one in health.check("default").findings)


class OperatorActionTests(Quiet, TestCase):
    def ending(self, alarm, names):
        """Return those of the named actions that end an alarm."""
        found = set()
        with undone(), ExitStack() as stack:
            getattr(incidents.Scenes(stack), alarm)()
            for columns in BYSTANDERS:
                Job.objects.create(queue=QUEUE, task=BYSTANDER, payload_text="1", **columns)
            self.assertTrue(is_raised(alarm))
            for name in names:
                with undone():
                    # Such as for a key that this scene doesn't have.
                    with suppress(QueueError, CommandError):
                        actions()[name]()
                    if not is_raised(alarm):
                        found.add(name)
        return found

    def test_stopping_or_recovering_a_killed_workers_job_is_no_sign_of_a_worker(self):
        names = ["terminate others", "recover", "cancel"]
        self.assertEqual(self.ending("no_worker", names), {"cancel"})

    @tag("exhaustive")
    def test_each_action_under_each_alarm(self):
        for alarm in (kind.key for kind in Kind if kind.is_urgent):
            with self.subTest(alarm):
                self.assertEqual(self.ending(alarm, actions()), ENDED_BY.get(alarm, set()))

    def test_start_of_an_attempt_that_lost_its_worker_is_progress(self):
        with ExitStack() as stack:
            incidents.Scenes(stack).stalled()
        columns = KILLED | {"leased_at": Ahead(-60), "lease_expires_at": Ahead(-1)}
        Job.objects.create(queue=QUEUE, payload_text="1", **columns)
        nobroker("recover")
        self.assertFalse(is_raised("stalled"))
