"""The worked example in the gates' README.md shows the real rows."""

import re
from pathlib import Path

from django.test import TestCase

from django_nobroker import Job, Limit, Queue
from django_nobroker.models import Ticket
from tests.support.preparing import also_prepared
from tests.support.work import Quiet

from .base import GatesMixin, admit, free_worker

PAGE = Path(__file__).parents[2] / "django_nobroker/transitions/gates/README.md"


def cells():
    """Describe the jobs and tickets as a row of the table does."""
    found = []
    for job in Job.objects.order_by("pk"):
        state = "blocked" if job.is_blocked else job.state.replace("ready", "admitted")
        tickets = Ticket.objects.filter(job=job.pk, gate="limit:erp")
        found.append(", ".join([state, *(ticket.state for ticket in tickets)]))
    others = Ticket.objects.exclude(gate="limit:erp")
    return [*found, ", ".join(ticket.gate or ticket.kind for ticket in others)]


@also_prepared
class ExampleTests(Quiet, GatesMixin, TestCase):
    def test_table_shows_the_rows_after_each_step(self):
        text = PAGE.read_text(encoding="utf-8")
        code = re.search(r"```python\n(.*?)```", text, re.DOTALL)[1]
        table = re.findall(r"^\| (\d\..*)\|$", text.replace("`", ""), re.MULTILINE)
        mail, leased = Queue("mail"), []
        steps = (
            lambda: exec(code, {"Limit": Limit, "Queue": Queue}),
            admit,
            lambda: leased.extend(mail.lease()),
            lambda: mail.ack(*leased),
            admit,
            lambda: free_worker("mail", lease=False),
        )
        for step, row in zip(steps, table, strict=True):
            name, *expected = map(str.strip, row.split("|"))
            step()
            self.assertEqual(cells(), expected, name)
