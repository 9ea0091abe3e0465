"""The batch pages and the graph, used in a browser."""

from django_nobroker import Batch, Limit, Queue
from django_nobroker.models import Job

from . import handlers, night
from .stage import PHONE, BrowserTestCase, root

# Whether each arrow begins at the bottom of a node and ends at the top of another.
ARROWS_MEET_NODES = """
() => {
    const origin = document.querySelector(".nobroker-edges").getBoundingClientRect();
    const nodes = [...document.querySelectorAll(".nobroker-node")]
        .map(node => node.getBoundingClientRect());
    const touches = ({x, y}, side) => nodes.some(node =>
        Math.abs(origin.x + x - node.x - node.width / 2) < 2
        && Math.abs(origin.y + y - node[side]) < 2);
    return [...document.querySelectorAll(".nobroker-edge")].every(edge =>
        touches(edge.getPointAtLength(0), "bottom")
        && touches(edge.getPointAtLength(edge.getTotalLength()), "top"));
}
"""


class BatchTests(BrowserTestCase):
    def confirm(self, page, button):
        page.get_by_role("button", name=button).click()
        page.get_by_role("button", name="Yes, I’m sure").click()

    def test_batch_is_cancelled_and_resumed_on_a_phone(self):
        with Batch(name="Newsletter") as batch:
            Queue("emails").enqueue_many(range(600), batch=batch, limit=Limit(2))
        page = self.open("nobroker_batchrecord_changelist", user=root(), viewport=PHONE)
        self.confirm(page, "Cancel… Newsletter")
        self.see(page.get_by_text("600 jobs were cancelled.")).to_be_visible()
        page.get_by_role("link", name="Newsletter").click()
        self.confirm(page, "Resume")
        self.see(page.get_by_role("link", name="600 waiting")).to_be_visible()

    def test_page_follows_a_worker_through_retrying_and_skipping(self):
        emails = Queue("emails", max_attempts=1)
        with Batch(name="Newsletter") as batch:
            emails.enqueue_many([{"to": "kim@example.org"}, {"to": "kim@example"}], batch=batch)
            report = emails.enqueue({"to": "ann@example.org"}, after=batch)
        page = self.open("nobroker_batchrecord_change", batch.id, user=root())
        self.start("worker", "-m", "django", "nobroker_work", f"{handlers.__name__}:send_mail")
        self.see(page.get_by_role("link", name="1 dead")).to_be_visible()
        self.confirm(page, "Retry")
        self.see(page.get_by_text("1 job is waiting to run.")).to_be_visible()
        self.confirm(page, "Skip dead jobs")
        self.see(page.locator(f"[data-key='{report.id}'] .nobroker-badge")).to_have_text("Done")

    def test_graph_of_a_large_batch_is_small_and_leads_to_its_jobs(self):
        batch, report = night.import_customers(size=1000)
        page = self.open("nobroker_batchrecord_change", batch.id, user=root())
        self.see(page.locator(".nobroker-node")).to_have_count(8)
        self.assertTrue(page.evaluate(ARROWS_MEET_NODES))
        page.get_by_role("link", name="mail_report").click()
        self.see(page.locator(".nobroker-node[aria-current]")).to_contain_text(str(report.id))
        self.assertTrue(page.evaluate(ARROWS_MEET_NODES))
        page.get_by_role("link", name="enrich_row").first.click()
        self.see(page.locator("[aria-current].nobroker-node")).to_contain_text(
            str(Job.objects.dead().get().pk)
        )
        page.go_back()
        page.locator(".nobroker-rest", has_text="997 more").get_by_role("link").click()
        self.see(page.locator("#content")).to_contain_text("1000 jobs")
