"""Links lead somewhere: files exist, and so do the headings that fragments name."""

from django.test import SimpleTestCase, tag

from .pages import DOCS, ROOT, TUTORIAL, Page, listed, page, pages


class LinkTests(SimpleTestCase):
    @tag("lengthy")
    def test_links_within_the_repository_resolve(self):
        guides = (
            "CONTRIBUTING.md",
            "ARCHITECTURE.md",
            "django_nobroker/transitions/gates/README.md",
            "tests/README.md",
        )
        for source in [*pages(), *map(page, guides)]:
            for link in source.links:
                if "://" in link:
                    continue
                with self.subTest(page=source, link=link):
                    self.resolve(source, link)

    def resolve(self, source, link):
        path, _, fragment = link.partition("#")
        target = (source.path.parent / path).resolve() if path else source.path
        self.assertTrue(target.exists(), f"{target} is missing")
        self.assertTrue(target.is_relative_to(ROOT))
        if fragment:
            self.assertIn(fragment, page(str(target.relative_to(ROOT))).anchors)

    def test_navigation_lists_every_page_once(self):
        home = page("docs/README.md")
        self.assertCountEqual([entry.path for entry in [home, *listed(home)]], DOCS.rglob("*.md"))

    def test_first_ten_pages_cover_the_essentials(self):
        home = page("docs/README.md")
        first = [entry.name for entry in listed(Page(home.path, home.section("Start here")))]
        self.assertLessEqual(len(first), 10)
        self.assertEqual(listed(home)[0].name, TUTORIAL)
        for name in ("django-tasks", "periodic-jobs", "test", "deploy"):
            self.assertIn(f"docs/how-to/{name}.md", first)
