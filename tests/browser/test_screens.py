"""Every screen of the admin: usable by all, in both themes, on a desk and on a phone."""

from functools import cached_property, partial
from unittest import skipIf

import django
from django.contrib.auth.models import User
from django.test import override_settings
from django.utils import timezone

from django_nobroker import transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Job, KeyControl, Minute, Schedule, WorkerProcess
from django_nobroker.transitions import schedule_changes
from testproject.shop.models import Order
from tests.gates.base import admit

from . import axe, night
from .pictures import Pictures
from .stage import DESK, PHONE, BrowserTestCase, root

ADDRESSES = {
    "workers": ("workerprocess_changelist",),
    "groups": ("deadletter_groups",),
    "failing": ("job_failing",),
    "action-log": ("job_log",),
    "dead-letters": ("deadletter_changelist",),
    "jobs": ("job_changelist",),
    "queues": ("queuecontrol_changelist",),
    "queue": ("queuecontrol_change", "emails"),
    "schedules": ("schedule_changelist",),
    "schedule": ("schedule_change", "sync-stock"),
    "new-schedule": ("schedule_add",),
}

# The texts of the cells and buttons that can only be reached by scrolling a table sideways.
OFF_SCREEN = """
[...document.querySelectorAll("#content td, #content button")]
    .filter(element => !element.closest("details"))
    .filter(element => element.getBoundingClientRect().right > innerWidth)
    .map(element => element.textContent.trim())
"""


@override_settings(NOBROKER=night.NOBROKER, TIME_ZONE="UTC")
class ScreenTests(BrowserTestCase):
    def setUp(self):
        super().setUp()
        self.letter = night.fall()
        ann = root()
        night.note_actions(ann, timezone.now())
        self.page = self.open(user=ann, scripts=[axe.script()])

    def screens(self):
        """Return {name: function that opens it} of all screens."""
        return {
            **{name: partial(self.go, *address) for name, address in ADDRESSES.items()},
            "job": partial(
                self.go, "job_change", Job.objects.dead().filter(queue="webhooks")[0].pk
            ),
            "payload": self.change_payload,
            "retry": self.ask_to_retry,
            "causes": self.ask_to_retry_two_causes,
            # Last, so that the pictures of the other screens don't show the import.
            "batch": lambda: self.go("batchrecord_change", self.workflow[0].id),
            "graph": lambda: self.go("job_graph", self.workflow[1].pk),
            "batches": partial(self.go, "batchrecord_changelist"),
            "keys": partial(self.go, "keycontrol_changelist"),
            "blocked": lambda: self.page.goto(
                f"{self.address('nobroker_job_changelist')}?state=blocked"
            ),
            "task": lambda: self.go("job_task", self.slow_task),
            "tasks": partial(self.go, "job_tasks"),
            "overview": self.show_overview,
        }

    @cached_property
    def workflow(self):
        workflow = night.import_customers()
        night.sync_shops()
        return workflow

    @cached_property
    def slow_task(self):
        # Not at the top: test discovery must work without a task framework.
        from testproject.demo import history

        Minute.objects.all().delete()
        return history.add(timezone.now())[0].task

    def go(self, name, *args):
        # However slow this machine is, the workers of this night are up.
        WorkerProcess.objects.update(heartbeat_at=timezone.now())
        self.page.goto(self.address(f"nobroker_{name}", *args))

    def show_overview(self):
        """Open it without the findings that the other screens have staged."""
        Job.objects.filter(queue__in=["imports", "webhooks", "emails"], attempts=0).cancel()
        Job.objects.filter(state="ready", attempts__gt=0).update(available_at=Ahead(600))
        admit()
        Job.objects.filter(state="leased").update(lease_expires_at=Ahead(600))
        Schedule.objects.update(skipped=0, skipped_at=None)
        schedule_changes.resume_schedule("default", "tidy")
        Schedule.objects.update(next_at=Ahead(600))
        KeyControl.objects.update(paused_until=None, override=None)
        earlier = Job.objects.dead().exclude(task__endswith="publish_prices")
        earlier.update(finished_at=Ahead(-8 * 24 * 3600))
        transitions.resume("default", "newsletter")
        flood = Job.objects.filter(queue="newsletter", state="ready")
        flood.update(available_at=Ahead(-400))
        # With two tasks in equal parts, there is none to throttle.
        ids = list(flood.values_list("pk", flat=True))
        flood.filter(pk__in=ids[::2]).update(task=self.slow_task)
        self.go("joboverview_changelist")

    def change_payload(self):
        """Go as far as what an edit would change."""
        self.go("job_payload", self.letter.pk)
        field = self.page.get_by_label("Payload as JSON")
        field.fill(field.input_value().replace("confirmation", "apology"))
        self.page.get_by_role("button", name="Preview changes").click()
        self.see(self.page.locator("ins")).to_contain_text("apology")

    def ask_to_retry(self):
        """Go as far as the question."""
        self.go("deadletter_groups")
        row = self.page.get_by_role("row").filter(has_text="503 Service Unavailable")
        row.get_by_role("button", name="Retry all").click()
        self.see(self.page.get_by_role("button", name="Retry 38 jobs")).to_be_visible()

    def ask_to_retry_two_causes(self):
        self.page.goto(f"{self.address('nobroker_deadletter_changelist')}?queue=webhooks")
        self.page.get_by_role("button", name="Retry all").click()
        self.see(self.page.get_by_text("2 different causes")).to_be_visible()

    @skipIf(django.VERSION < (6, 0), "Django 5.2 itself does not underline links within text.")
    def test_no_screen_has_an_accessibility_fault(self):
        pictures = Pictures()
        for theme, size in (("light", DESK), ("dark", DESK), ("dark", PHONE)):
            self.page.set_viewport_size(size)
            self.page.emulate_media(color_scheme=theme)
            for name, show in self.screens().items():
                with self.subTest(screen=name, theme=theme, **size):
                    # Anew for each theme: colours change slowly in a page that is open.
                    show()
                    if theme == "light":
                        pictures.take(self.page, name)
                    self.assertEqual(axe.faults(self.page), [])

    def test_buttons_keep_their_size_under_a_theme_that_shrinks_them(self):
        self.go("deadletter_groups")
        button = self.page.locator(".nobroker-causes button").first
        width = button.bounding_box()["width"]
        # As django-grappelli does.
        rule = "button { width: 25px; height: 25px; overflow: hidden }"
        self.page.evaluate("rule => document.styleSheets[0].insertRule(rule)", rule)
        self.assertEqual(button.bounding_box()["width"], width)

    def test_no_screen_is_wider_than_a_phone(self):
        self.page.set_viewport_size(PHONE)
        Job.objects.filter(pk=self.letter.pk).update(job_id="k" * 190)
        for name, show in self.screens().items():
            with self.subTest(screen=name):
                show()
                width = self.page.evaluate("document.documentElement.scrollWidth")
                self.assertLessEqual(width, PHONE["width"])
                self.assertEqual(self.page.evaluate(OFF_SCREEN), [])

    @override_settings(LANGUAGE_CODE="ar")
    def test_calls_and_causes_keep_their_order_in_a_right_to_left_language(self):
        self.go("deadletter_changelist")
        line = self.page.locator(".nobroker-line").first
        name = line.locator("a").bounding_box()
        arguments = line.locator("code").bounding_box()
        self.assertLessEqual(name["x"], arguments["x"])
        self.page.goto(f"{self.address('nobroker_deadletter_changelist')}?queue=webhooks")
        self.page.get_by_role("button", name="Retry all").click()
        section = self.page.locator(".nobroker-section").first
        size = section.locator("strong").bounding_box()
        self.assertLess(size["x"], section.locator("bdi").bounding_box()["x"])

    def test_confirmation_of_twelve_jobs_is_short_on_a_phone(self):
        letters = Job.objects.dead().filter(queue="webhooks").order_by("pk")
        unpaid, *_ = ids = list(letters.values_list("pk", flat=True))
        letters.exclude(pk__in=[unpaid, *ids[-11:]]).delete()
        self.page.set_viewport_size({"width": 390, "height": 844})
        self.ask_to_retry_two_causes()
        self.see(self.page.get_by_text("Retry 12 jobs?")).to_be_visible()
        self.assertLess(self.page.evaluate("document.documentElement.scrollHeight"), 1100)

    def test_jobs_of_an_order_fit_a_phone(self):
        order = Order.objects.create(customer=User.objects.get())
        Job.objects.filter(pk=self.letter.pk).update(subject=f"shop.order:{order.pk}")
        self.page.set_viewport_size(PHONE)
        self.page.goto(self.address("shop_order_change", order.pk))
        state = self.page.locator(".nobroker-jobs td", has_text="Dead")
        box = state.bounding_box()
        self.assertLessEqual(box["x"] + box["width"], PHONE["width"])

    def test_search_on_a_phone_shows_its_box_and_two_results(self):
        self.page.set_viewport_size({"width": 390, "height": 844})
        for name, text in (("job", "refused send_mail"), ("deadletter", "announce_order 503")):
            self.go(f"{name}_changelist")
            box = self.page.get_by_role("searchbox", name="Search", exact=True)
            box.fill(text)
            box.press("Enter")
            self.page.wait_for_url("**q=*")
            for part in (box, self.page.locator("#result_list tbody tr").nth(1)):
                self.see(part).to_be_in_viewport(ratio=0.99)

    def test_filter_is_chosen_with_the_keyboard(self):
        self.go("job_changelist")
        self.page.get_by_role("searchbox", name="Search", exact=True).focus()
        for key in ("Tab", "Tab", "Tab", "Enter", "Tab", "Tab", "Enter"):
            self.page.keyboard.press(key)
        self.see(self.page.get_by_role("list", name="Active filters")).to_contain_text("emails")
