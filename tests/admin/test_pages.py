"""What all pages have in common: who sees them, and that they change nothing by themselves."""

from django.contrib import admin
from django.contrib.auth.models import User
from django.test import TestCase, override_settings, tag
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.models import Job
from tests.support.admin.users import staff

NAMES = ("deadletter", "job", "queuecontrol", "schedule", "workerprocess", "keycontrol")


class PageTests(TestCase):
    def setUp(self):
        self.job = Queue("emails").enqueue({"to": 1})

    @tag("lengthy")
    def test_view_permission_opens_every_list_but_no_add_form(self):
        self.client.force_login(staff("view_job"))
        for name in NAMES:
            with self.subTest(page=name):
                url = reverse(f"admin:nobroker_{name}_changelist")
                self.assertEqual(self.client.get(url).status_code, 200)
                self.assertEqual(self.client.get(f"{url}add/").status_code, 403)

    @tag("lengthy")
    @override_settings(USE_TZ=False, TIME_ZONE="Asia/Shanghai")
    def test_every_page_opens_without_use_tz(self):
        self.client.force_login(staff("view_job"))
        pages = [reverse(f"admin:nobroker_{name}_changelist") for name in NAMES]
        pages.append(reverse("admin:nobroker_job_change", args=[self.job.pk]))
        pages.append(reverse("admin:nobroker_queuecontrol_change", args=["emails"]))
        for url in pages:
            with self.subTest(url=url):
                self.assertEqual(self.client.get(url).status_code, 200)

    def test_every_list_requires_the_view_permission(self):
        self.client.force_login(staff("retry_job"))
        for name in NAMES:
            with self.subTest(page=name):
                url = reverse(f"admin:nobroker_{name}_changelist")
                self.assertEqual(self.client.get(url).status_code, 403)

    def test_standard_change_and_delete_views_are_disabled(self):
        self.client.force_login(User.objects.create_superuser("root"))
        url = reverse("admin:nobroker_job_change", args=[self.job.pk])
        self.assertEqual(self.client.get(url).status_code, 200)
        self.assertEqual(self.client.post(url, {"queue": "other"}).status_code, 403)
        delete = reverse("admin:nobroker_job_delete", args=[self.job.pk])
        self.assertEqual(self.client.post(delete, {"post": "yes"}).status_code, 403)
        self.assertEqual(Queue("emails").get(id=self.job.id).queue, "emails")


class AbsurdAddressTests(TestCase):
    """What no page has a link to, and a person or a scanner types all the same."""

    def setUp(self):
        self.job = Queue("emails").enqueue({"to": 1})
        self.client.force_login(User.objects.create_superuser("root"))

    @tag("exhaustive", "pages")
    def test_invalid_values_in_urls_cause_no_server_error(self):
        job = reverse("admin:nobroker_job_change", args=[self.job.pk]).removesuffix("change/")
        lists = [reverse(f"admin:nobroker_{name}_changelist") for name in NAMES]
        odd = ("-1", "abc", str(2**63), "9" * 5000, "%00", "_00", "%E2%80%AE")
        urls = [
            *(f"{url}{tail}" for url in lists for tail in ("?q={}", "{}/change/", "{}/history/")),
            *(f"{lists[0]}?{name}={{}}" for name in ("queue", "task", "error", "state", "day")),
            *(f"{lists[1]}?{name}={{}}" for name in ("queue", "task", "state", "depth", "p")),
            *(f"{url}?host={{}}" for url in lists),
            f"{job}change/?before={{}}",
            f"{job}text/traceback-{{}}/",
        ]
        for url in urls:
            for word in odd:
                with self.subTest(url=url, word=word[:20]):
                    response = self.client.get(url.format(word))
                    self.assertIn(response.status_code, (200, 302, 400, 404))

    def test_selecting_an_invalid_id_is_a_bad_request(self):
        url = reverse("admin:nobroker_deadletter_changelist")
        for word in ("abc", "-1", str(2**63), "9" * 5000):
            with self.subTest(word=word[:20]):
                data = {"action": "retry", "_selected_action": [str(self.job.pk), word]}
                self.assertEqual(self.client.post(url, data).status_code, 400)


class StyleSheetTests(TestCase):
    def test_style_sheets_contain_only_our_css(self):
        media = admin.site.get_model_admin(Job).style_sheets
        self.assertIn("nobroker/pages.css", str(media))
        self.assertNotIn("admin/", str(media))
