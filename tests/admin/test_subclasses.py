"""A project's subclass of JobAdmin keeps its own actions and its own ChangeList."""

from unittest import mock

from django.contrib import admin
from django.contrib.admin.views.main import ChangeList
from django.contrib.auth.models import User
from django.test import RequestFactory, SimpleTestCase

from django_nobroker import Job, Queue
from django_nobroker.admin import JobAdmin
from tests.support.admin_pages import JOBS, PageTestCase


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

    def test_name_without_an_action_replaces_nothing(self):
        labels = self.labels(admin.AdminSite(), actions=[*JobAdmin.actions, "export_csv"])
        self.assertEqual(labels["export_csv"], "Export selected jobs as CSV")

    def test_action_of_the_site_replaces_only_those_that_no_page_needs(self):
        site = admin.AdminSite()
        for action in JobAdmin.actions:
            site.add_action(admin.action(description="Own")(action_named(action.__name__)))
        replaced = {name for name, label in self.labels(site).items() if label == "Own"}
        self.assertEqual(replaced, {"export_csv", "priority"})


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
