"""A project's subclass of JobAdmin keeps its own actions, ChangeList and queryset."""

from unittest import mock

from django.contrib import admin
from django.contrib.admin.views.main import ChangeList
from django.contrib.auth.models import User
from django.db.models import Count, Prefetch
from django.test import RequestFactory, SimpleTestCase, tag
from django.urls import reverse

from django_nobroker import Job, Queue
from django_nobroker.admin import DeadLetterAdmin, JobAdmin
from django_nobroker.models import Step
from tests.support.admin_pages import JOBS, PageTestCase
from tests.support.reports import fail_jobs


def action_named(name):
    def action(pages, request, jobs):
        pass

    action.__name__ = name
    return action


class ActionNameTests(SimpleTestCase):
    def labels(self, site, **attributes):
        pages = type("ShopJobs", (JobAdmin,), attributes)(Job, site)
        self.assertEqual(pages.check(), [])
        request = RequestFactory().get("/")
        request.user = User(is_superuser=True)
        return dict(pages.get_action_choices(request))

    def test_action_of_a_subclass_replaces_ours(self):
        for name in (action.__name__ for action in JobAdmin.actions):
            own = admin.action(description="Own")(action_named(name))
            for attributes in (
                {"actions": [own, *JobAdmin.actions]},
                {"actions": [*JobAdmin.actions, name], name: own},
            ):
                self.assertEqual(self.labels(admin.AdminSite(), **attributes)[name], "Own")

    def test_action_of_a_subclass_is_not_hidden_as_ours_would_be(self):
        pages = type(
            "ShopJobs", (JobAdmin,), {"actions": [action_named("retry"), *JobAdmin.actions]}
        )
        request = RequestFactory().get("/")
        request.user = User(is_superuser=True)
        names = pages(Job, admin.AdminSite()).built_in_actions(request)
        self.assertEqual(names & {"retry", "cancel"}, {"cancel"})

    def test_name_without_an_action_replaces_nothing(self):
        labels = self.labels(admin.AdminSite(), actions=[*JobAdmin.actions, "export_csv"])
        self.assertEqual(labels["export_csv"], "Export selected jobs as CSV")

    def test_action_of_the_site_replaces_only_those_that_no_page_needs(self):
        site = admin.AdminSite()
        for action in JobAdmin.actions:
            site.add_action(admin.action(description="Own")(action_named(action.__name__)))
        replaced = {name for name, label in self.labels(site).items() if label == "Own"}
        self.assertEqual(replaced, {"export_csv", "priority"})


@tag("exhaustive", "pages")
@mock.patch.multiple(JobAdmin, get_changelist=lambda *args: ChangeList, list_display=["id"])
class ChangeListTests(PageTestCase):
    def test_actions_work_with_djangos_own_list(self):
        job = Queue().enqueue("parcel")
        for across in (0, 1):
            data = {"index": 0, "select_across": across, "_selected_action": job.pk}
            for action in ("export", "export_csv"):
                question = self.client.post(JOBS, {"action": action, **data})
                self.assertContains(self.press(question, "Download"), "parcel")
            for action, state in (("cancel", "cancelled"), ("retry", "ready")):
                self.confirm(self.client.post(JOBS, {"action": action, **data}))
                self.assertEqual(Job.objects.get().state, state)


@tag("exhaustive", "locks")
class QuerysetTests(PageTestCase):
    def assert_pages_work(self, change):
        for pages in (JobAdmin, DeadLetterAdmin):

            def get_queryset(*args, original=pages.get_queryset):
                return change(original(*args))

            self.enterContext(mock.patch.object(pages, "get_queryset", get_queryset))
        [dead] = fail_jobs("shop.pay", count=1)
        Queue().enqueue_many(range(12), delay=3600)
        overview = self.client.get(reverse("admin:nobroker_joboverview_changelist"))
        self.assertContains(overview, "shop.pay")
        self.assertEqual(len(self.listed(self.client.get(JOBS))), 13)
        for name, *args in (
            ("deadletter_groups",),
            ("deadletter_changelist",),
            ("job_failing",),
            ("job_tasks",),
            ("job_task", "shop.pay"),
        ):
            page = self.client.get(reverse(f"admin:nobroker_{name}", args=args))
            self.assertEqual(page.status_code, 200, name)
        data = {"index": 0, "select_across": 1, "_selected_action": dead.pk}
        self.confirm(self.client.post(JOBS, {"action": "cancel", **data}))
        question = self.client.post(JOBS, {"action": "retry", **data})
        self.assertContains(question, "12 cancelled jobs keep their scheduled times")
        self.confirm(question)
        self.assertEqual(Job.objects.filter(state="ready").count(), 13)

    def test_distinct(self):
        self.assert_pages_work(lambda jobs: jobs.distinct())

    def test_aggregate(self):
        self.assert_pages_work(lambda jobs: jobs.annotate(step_count=Count("steps")))

    def test_prefetch(self):
        steps = Prefetch("steps", Step.objects.using("default"))
        self.assert_pages_work(lambda jobs: jobs.prefetch_related(steps))
