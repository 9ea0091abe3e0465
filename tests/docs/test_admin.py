"""The page about the admin names every permission, and every screenshot is on a page."""

from django.apps import apps
from django.test import SimpleTestCase

from django_nobroker.admin.changelist import scanning

from .pages import DOCS, page, pages

PAGE = "docs/reference/admin.md"


class AdminPageTests(SimpleTestCase):
    def test_every_permission_that_a_page_asks_for_is_described(self):
        own = {
            f"nobroker.{codename}"
            for model in apps.get_app_config("nobroker").get_models()
            for codename, _ in model._meta.permissions
        }
        described = {cell for cell in page(PAGE).first_cells if cell.startswith("nobroker.")}
        defaults = {f"nobroker.{verb}_schedule" for verb in ("add", "change", "delete")}
        defaults.add("nobroker.view_job")
        self.assertEqual(described, own | defaults)

    def test_page_states_the_scan_limit(self):
        self.assertIn(f"the newest {scanning.LOOKED_THROUGH:,} jobs", page(PAGE).text)

    def test_every_screenshot_is_shown(self):
        shown = {(one.path.parent / link).resolve() for one in pages() for link in one.links}
        taken = set((DOCS / "how-to" / "images").glob("*.png"))
        self.assertTrue(taken)
        self.assertLessEqual(taken, shown)
