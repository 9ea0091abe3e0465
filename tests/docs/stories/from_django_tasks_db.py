"""The script that moves the waiting tasks, on a stand-in for the old model."""

from unittest import mock

from django_tasks_db.models import DBTaskResult

from django_nobroker import task
from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story
from tests.docs.pages import page


@task
def charge(number):
    service(number)


def move():
    blocks = page("docs/how-to/from-django-tasks-db.md").of("python")
    [script] = [block.text for block in blocks if block.file == "move_tasks"]
    exec(script, {})


class Move(Story):
    def test_script_is_interrupted_and_then_runs_twice(self):
        for number, status in enumerate(["READY", "READY", "RUNNING", "SUCCESSFUL"]):
            call = {"args": [number], "kwargs": {}}
            DBTaskResult.objects.create(
                status=status, task_path=charge.module_path, args_kwargs=call
            )
        interruption = mock.patch.object(DBTaskResult, "delete", side_effect=KeyboardInterrupt)
        with interruption, self.assertRaises(KeyboardInterrupt):
            move()
        move()
        move()
        self.settle()
        self.assertCountEqual(service.ledger, [(0,), (1,)])
