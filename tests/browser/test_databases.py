"""A second job database, used in a browser."""

from django_nobroker.models import Job
from tests.support.admin.failures import add_letters
from tests.support.ledger import LedgerMixin

from .stage import BrowserTestCase, root


class DatabaseTests(LedgerMixin, BrowserTestCase):
    def test_dead_letter_in_the_second_database_is_found_and_retried(self):
        add_letters()
        page = self.open("nobroker_deadletter_changelist", user=root())
        databases = page.locator(".nobroker-databases")
        databases.get_by_text("Database:").click()
        databases.get_by_role("link", name="ledger").click()
        page.locator("#result_list").get_by_role("link", name="#7", exact=True).click()
        self.see(databases.locator("[aria-current]")).to_have_text("ledger")
        self.see(page.locator("#content")).to_contain_text("ledger.Declined")
        page.get_by_role("button", name="Retry").click()
        self.see(page.get_by_text("Job #7 is ready again.")).to_be_visible()
        states = [Job.objects.using(alias).get().state for alias in ("default", "ledger")]
        self.assertEqual(states, ["dead", "ready"])
