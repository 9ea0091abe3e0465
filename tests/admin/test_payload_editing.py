"""Editing a payload: the difference first, masks kept, and nothing over what others did."""

from unittest import mock

from django.contrib.admin.models import LogEntry
from django.test import TestCase, tag

from django_nobroker import Queue, send, transitions
from django_nobroker.admin.detail import payload_editing
from django_nobroker.models import Job
from tests.support.admin.jobs import SCRIPT, fail, page
from tests.support.admin.users import staff
from tests.support.rows import alter, insert
from tests.support.work import fresh


class PayloadEditingTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job", "retry_job", "edit_job_payload"))
        self.job = Queue("emails").enqueue({"to": "ann", "password": "canary"}, max_attempts=1)
        fail(self.job, ValueError("no such address, canary"))

    def form(self):
        response = self.client.get(page(self.job, "payload"))
        return {"payload": response.context["edit"].text, "seen": response.context["edit"].seen}

    def post(self, values, **more):
        return self.client.post(page(self.job, "payload"), {**values, **more}, follow=True)

    @tag("lengthy")
    def test_payload_is_edited_previewed_and_retried(self):
        values = self.form()
        self.assertNotIn("canary", values["payload"])
        values["payload"] = values["payload"].replace("ann", "bea")
        shown = self.post(values)
        self.assertContains(shown, "<del>  &quot;to&quot;: &quot;ann&quot;,</del>")
        self.assertContains(shown, "<ins>  &quot;to&quot;: &quot;bea&quot;,</ins>")
        self.assertNotContains(shown, "canary")
        self.assertEqual(fresh(self.job).payload["to"], "ann")
        self.assertContains(self.post(values, retry="yes"), "Payload edited and job retried")
        self.assertEqual(fresh(self.job).payload, {"to": "bea", "password": "canary"})
        self.assertEqual(fresh(self.job).state, "ready")
        note = LogEntry.objects.get().change_message
        self.assertEqual(note, "Payload edited and job retried. Changed: to.")

    def test_reload_shows_a_colleagues_payload_beside_the_draft(self):
        stale = self.form() | {"payload": '"<mine>"'}
        self.post(self.form(), payload='"theirs"', save="yes")
        self.assertContains(self.post(stale), 'name="reload"')
        shown = self.post(stale, reload="yes")
        self.assertContains(shown, "readonly>\n&quot;&lt;mine&gt;&quot;</textarea>")
        self.assertEqual(shown.context["edit"].text, '"theirs"')
        self.post(stale, seen=shown.context["edit"].seen, retry="yes")
        self.assertEqual(fresh(self.job).payload, "<mine>")
        Queue("emails").lease_one()
        refused = self.post(stale, reload="yes")
        self.assertContains(refused, "Only waiting and dead jobs can be edited.")
        self.assertEqual(refused.context["edit"].text, '"<mine>"')

    def test_form_promises_masks_only_to_those_who_get_them(self):
        self.assertContains(self.client.get(page(self.job, "payload")), "Secrets are shown as")
        self.client.force_login(staff("view_job", "edit_job_payload", "unmask_job", name="bob"))
        self.assertNotContains(self.client.get(page(self.job, "payload")), "Secrets are shown as")

    @tag("lengthy")
    def test_own_time_limit_is_shown_previewed_and_changed(self):
        alter(self.job, metadata_text='{"tenant": 7, "nobroker": {"timeout": 30.0}}')
        self.assertContains(self.client.get(page(self.job, "payload")), 'value="30">')
        self.assertContains(self.post(self.form(), timeout="600"), "New time limit: 600 s.")
        self.assertEqual(fresh(self.job).timeout, 30)
        self.post(self.form(), timeout="600", retry="yes")
        job = fresh(self.job)
        self.assertEqual((job.state, job.timeout, job.metadata), ("ready", 600, {"tenant": 7}))
        self.assertIn("Its time limit is 10", LogEntry.objects.get().change_message)

    @tag("lengthy")
    def test_own_time_limit_is_removed_by_an_empty_field(self):
        alter(self.job, metadata_text='{"tenant": 7, "nobroker": {"timeout": 30.0}}')
        self.post(self.form(), save="yes")
        self.assertEqual(fresh(self.job).timeout, 30)
        self.assertContains(self.post(self.form(), timeout=""), "own time limit is removed")
        self.assertContains(self.post(self.form(), timeout="", save="yes"), "limit was removed.")
        self.assertEqual(fresh(self.job).metadata_text, '{"tenant":7}')
        self.assertNotContains(self.post(self.form(), timeout=""), "own time limit is removed")

    @tag("lengthy")
    def test_key_that_a_task_would_not_receive_is_refused(self):
        alter(self.job, task="shop.tasks.send", payload_text='{"args": [], "kwargs": {}}')
        shown = self.post(self.form(), payload='{"dry_run": true}', retry="yes")
        self.assertContains(shown, "does not receive")
        self.assertEqual(fresh(self.job).state, "dead")

    @tag("exhaustive")
    def test_invalid_time_limit_saves_nothing(self):
        for limit in ("0", "-1", "soon", "nan", "inf"):
            with self.subTest(limit):
                shown = self.post(self.form(), timeout=limit, retry="yes")
                self.assertContains(shown, "Nothing was saved. The time limit must be")
        alter(self.job, metadata_text="[]")
        self.assertContains(self.post(self.form(), timeout="9", retry="yes"), "Nothing was saved.")
        self.assertEqual(fresh(self.job).state, "dead")

    @tag("lengthy")
    def test_a_new_secret_is_stored_and_not_shown(self):
        values = self.form()
        values["payload"] = '{"to": "ann", "password": "canary 2"}'
        shown = self.post(values)
        self.assertContains(shown, "new value, not shown")
        self.assertNotContains(self.post(values, save="yes"), "canary")
        self.assertEqual(fresh(self.job).payload["password"], "canary 2")
        self.assertEqual(fresh(self.job).state, "dead")
        self.assertNotIn("canary", LogEntry.objects.get().change_message)

    @tag("lengthy")
    def test_the_log_does_not_tell_whether_a_guess_was_right(self):
        kept = self.form()["payload"].replace("\n}", ',\n  "token": "canary", "cvv": "wrong"\n}')
        self.post(self.form(), payload=kept, save="yes")
        self.assertEqual(fresh(self.job).payload["password"], "canary")
        note = LogEntry.objects.get().change_message
        self.assertEqual(note, "Payload edited. Changed: token, cvv.")

    @tag("lengthy")
    def test_retyping_a_masked_secret_is_logged_as_a_change(self):
        self.post(self.form(), payload='{"to": "ann", "password": "canary"}', save="yes")
        note = LogEntry.objects.get().change_message
        self.assertEqual(note, "Payload edited. Changed: password.")

    @tag("lengthy")
    def test_replaced_secret_stays_hidden_in_errors(self):
        self.post(self.form(), payload='{"password": "new"}', save="yes")
        self.assertNotContains(self.client.get(page(self.job)), "canary")

    @tag("lengthy")
    def test_confirmation_shows_the_secrets_in_messages_only_with_the_unmask_permission(self):
        send(self.job, "login", {"token": "hunter2"})
        shown = self.post(self.form())
        self.assertContains(shown, "login: arrived")
        self.assertNotContains(shown, "hunter2")
        self.client.force_login(staff("view_job", "edit_job_payload", "unmask_job", name="root"))
        self.assertContains(self.post(self.form()), "hunter2")

    @tag("lengthy")
    def test_edit_with_the_unmask_permission_logs_no_secrets(self):
        self.client.force_login(staff("view_job", "edit_job_payload", "unmask_job", name="root"))
        values = self.form()
        self.assertIn("canary", values["payload"])
        values["payload"] = '{"to": "bea", "password": "canary", "token": "canary 3"}'
        self.assertContains(self.post(values), "canary 3")
        self.post(values, save="yes")
        self.assertEqual(fresh(self.job).payload["token"], "canary 3")
        note = LogEntry.objects.get().change_message
        self.assertEqual(note, "Payload edited. Changed: to, token.")

    @tag("exhaustive")
    def test_invalid_input_shows_an_error_and_keeps_the_text(self):
        values = self.form()
        for text in ('{"to": "ann"', "", "NaN", '{"to": "●●●●●● 1"}', SCRIPT, "[" * 2000):
            with self.subTest(text=text[:20]):
                answer = self.post(values, payload=text, save="yes")
                self.assertContains(answer, "Nothing was saved.")
                self.assertEqual(answer.context["edit"].text, text)
                self.assertNotContains(answer, "<script>alert(")
        self.assertEqual(fresh(self.job).payload["to"], "ann")

    @tag("lengthy")
    def test_concurrent_changes_are_not_overwritten(self):
        changes = {
            "edited": lambda jobs: transitions.edit(jobs, payload_text='{"to": "eve"}'),
            "requeued": transitions.requeue,
            "leased": lambda jobs: Queue("emails").lease_one(),
        }
        for name, change in changes.items():
            values = self.form()
            change(Job.objects.filter(pk=self.job.pk))
            before = fresh(self.job).payload_text
            answer = self.post(values, payload='{"to": "mine"}', retry="yes")
            with self.subTest(change=name):
                self.assertContains(answer, "changed the job while you were editing")
                self.assertContains(answer, "mine")
                self.assertEqual(fresh(self.job).payload_text, before)
        self.assertFalse(LogEntry.objects.exists())

    def test_change_just_before_saving_is_not_overwritten(self):
        values = self.form()
        with mock.patch.object(payload_editing.transitions, "correct", return_value=False):
            answer = self.post(values, save="yes")
        self.assertContains(answer, "changed the job while you were editing")

    def test_back_button_keeps_the_edited_text(self):
        answer = self.post(self.form(), payload='{"to": 5}', back="yes")
        self.assertEqual(answer.context["edit"].text, '{"to": 5}')
        self.assertTemplateUsed(answer, "admin/nobroker/payload_form.html")

    @tag("lengthy")
    def test_invalid_json_payload_can_be_corrected(self):
        insert(queue="emails", payload="{'to': 1}")
        self.job = Job.objects.latest("id")
        self.assertContains(self.post(self.form(), payload='{"to": 1}'), "Save")
        self.post(self.form(), payload='{"to": 1}', save="yes")
        self.assertEqual(fresh(self.job).payload, {"to": 1})

    @tag("lengthy")
    def test_large_or_cancelled_job_cannot_be_edited(self):
        for change in ({"payload_text": '"%s"' % ("x" * 600_000)}, {"state": "cancelled"}):
            alter(self.job, **change)
            with self.subTest(change=[*change]):
                answer = self.client.get(page(self.job, "payload"), follow=True)
                self.assertContains(answer, 'class="warning"')

    @tag("lengthy")
    def test_editing_and_retrying_require_their_permissions(self):
        values = self.form()
        self.client.force_login(staff("view_job", "retry_job", name="retries"))
        self.assertNotContains(self.client.get(page(self.job)), page(self.job, "payload"))
        self.assertEqual(self.client.get(page(self.job, "payload")).status_code, 403)
        self.assertEqual(self.post(values, save="yes").status_code, 403)
        self.client.force_login(staff("view_job", "edit_job_payload", name="edits"))
        self.assertNotContains(self.post(values), "Save and retry")
        self.assertEqual(self.post(values, retry="yes").status_code, 403)
        self.assertEqual(fresh(self.job).state, "dead")

    def test_deleting_checkpoints_requires_the_retry_permission(self):
        send(self.job, "approval")
        self.client.force_login(staff("view_job", "edit_job_payload", name="edits"))
        self.assertEqual(self.post(self.form(), save="yes", checkpoints="delete").status_code, 403)
        self.assertTrue(self.job.steps.exists())
