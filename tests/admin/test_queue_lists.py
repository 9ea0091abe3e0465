"""The lists of one queue, which MySQL and MariaDB read from their indexes in a way of their own."""

from datetime import UTC, datetime, timedelta
from unittest import mock

from django.test import tag

from django_nobroker import Job, Queue
from django_nobroker.admin.changelist import scanning
from tests.support.admin_pages import PageTestCase


@tag("dialect")
class QueueListTests(PageTestCase):
    def shown(self, address):
        cl = self.client.get(f"/admin/nobroker/{address}").context["cl"]
        return [job.pk for job in cl.result_list], cl.is_cut

    @mock.patch.object(scanning, "LOOKED_THROUGH", 3)
    def test_waiting_jobs_are_listed_from_the_newest(self):
        ids = [Queue("mail").enqueue(n, priority=n % 2).pk for n in range(5)][::-1]
        later = Queue("mail").enqueue(1, delay=60)
        Queue("other").enqueue_many(range(4))
        self.assertEqual(self.shown("job/?queue=mail&state=ready"), (ids[:3], True))
        self.assertEqual(self.shown("job/?queue=mail&state=ready&depth=all"), (ids, False))
        self.assertEqual(self.shown("job/?queue=mail&state=scheduled"), ([later.pk], False))

    @mock.patch.object(scanning, "LOOKED_THROUGH", 3)
    def test_newer_retries_do_not_hide_a_scheduled_job(self):
        reminder = Queue("mail").enqueue(1, delay=60)
        Queue("mail").enqueue_many(range(4), delay=60)
        Job.objects.exclude(pk=reminder.pk).update(attempts=1)
        self.assertEqual(self.shown("job/?queue=mail&state=scheduled"), ([reminder.pk], False))

    def test_dead_letters_by_age(self):
        start = datetime(2026, 1, 1, tzinfo=UTC)
        jobs = [
            Job.objects.create(
                queue=queue, state=state, payload_text="1", finished_at=start + timedelta(days=day)
            )
            for queue, state in (("mail", "dead"), ("other", "dead"), ("mail", "done"))
            for day in (2, 0, 9)
        ]
        found = self.shown("deadletter/?queue=mail&before=2026-01-05T00:00")
        self.assertEqual(found, ([jobs[0].pk, jobs[1].pk], False))
