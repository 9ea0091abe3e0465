"""The public models read the database that the DATABASE setting names."""

from django.test import SimpleTestCase, override_settings

from django_nobroker import Job
from django_nobroker.models import Schedule
from tests.support.aliases import added_database


class Replica:
    def db_for_read(self, model, **hints):
        return "replica"


@override_settings(DATABASE_ROUTERS=[Replica()])
class DatabaseSettingTests(SimpleTestCase):
    def test_using_comes_before_the_setting_and_that_before_the_router(self):
        for model in (Job, Schedule):
            with self.subTest(model.__name__):
                self.assertEqual(model.objects.all().db, "replica")
                with (
                    added_database(type(self), "jobs"),
                    self.settings(NOBROKER={"DATABASE": "jobs"}),
                ):
                    self.assertEqual(model.objects.filter(pk=1).values("pk").db, "jobs")
                    self.assertEqual(model.objects.using("default").db, "default")
