"""An operator manages a calendar schedule among thousands."""

from django_nobroker import task
from django_nobroker.models import Schedule
from tests.support.calendars import at

from .stage import BrowserTestCase, root


@task
def report(): ...


class ScheduleTests(BrowserTestCase):
    def test_fortnightly_schedule_is_added_ended_and_found(self):
        Schedule.objects.bulk_create(
            Schedule(name=f"plan:{number}", payload_text="{}", every=3600, next_at=at(1, 1))
            for number in range(2000)
        )
        page = self.open("nobroker_schedule_add", user=root())
        fields = {"name": "sprint", "task": report.module_path, "every": "2", "timezone": "UTC"}
        for name, text in {**fields, "start_0": "2041-01-04", "start_1": "16:00"}.items():
            page.locator(f"#id_{name}").fill(text)
        page.get_by_label("Unit").select_option("Weeks")
        page.locator("[name=_continue]").click()
        self.see(page.locator(".field-later_slots")).to_contain_text("2041-01-18")
        page.locator("#id_end_0").fill("2041-01-01")
        page.locator("#id_end_1").fill("00:00")
        page.locator("[name=_save]").click()
        page.get_by_role("link", name="Finished").click()
        self.see(page.locator("#result_list tbody tr")).to_have_count(1)
        self.see(page.locator("#result_list .field-when")).to_contain_text("every 2 weeks")
        self.see(page.locator("#result_list .field-last_run")).to_be_in_viewport(ratio=0.99)
