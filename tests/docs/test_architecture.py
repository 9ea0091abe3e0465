"""The path of a job in ARCHITECTURE.md names code that exists."""

from pkgutil import resolve_name

from django.test import SimpleTestCase

from .pages import page


class JobPathTests(SimpleTestCase):
    def test_every_name_is_defined_in_its_file(self):
        section = page("ARCHITECTURE.md").section("One job's path")
        rows = [line for line in section.splitlines() if line.startswith("|") and "`" in line]
        self.assertTrue(rows)
        for row in rows:
            name, file = (cell.strip(" `") for cell in row.split("|")[2:4])
            module = "django_nobroker." + file.removesuffix(".py").replace("/", ".")
            with self.subTest(name):
                self.assertEqual(resolve_name(f"{module}:{name}").__module__, module)
