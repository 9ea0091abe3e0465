"""Themes of the admin replace Django's templates: our pages rely on what each of them must have."""

import re
from importlib.util import find_spec
from pathlib import Path

from django.test import SimpleTestCase, tag

import django_nobroker
from tests.support.processes import ROOT, alone, finish, spawn

TEMPLATES = Path(django_nobroker.__file__).parent / "templates"
# What Django documents for pages of one's own. All else of its templates is its own business.
BASES = {
    "admin/base_site.html": {"extrastyle", "extrahead", "breadcrumbs", "content_title", "content"}
}
BASES["admin/change_list.html"] = BASES["admin/base_site.html"] | {"result_list"}
BASES["admin/change_form.html"] = BASES["admin/base_site.html"]
LIBRARIES = {"i18n", "l10n", "static", "tz"}
THEMES = ("unfold", "jazzmin", "admin_interface,colorfield")


class TemplateTests(SimpleTestCase):
    def templates(self):
        for path in sorted(TEMPLATES.rglob("*.html")):
            with self.subTest(template=path.name):
                yield path.read_text()

    def test_no_template_includes_djangos_private_templates(self):
        for text in self.templates():
            included = re.findall(r'{% include "([^"]+)"', text)
            self.assertEqual([name for name in included if "/nobroker/" not in name], [])
            loaded = {
                name for names in re.findall(r"{% load ([^%]+) %}", text) for name in names.split()
            }
            self.assertLessEqual(loaded, LIBRARIES)

    def test_only_documented_templates_and_blocks_are_extended(self):
        for text in self.templates():
            for base in re.findall(r'{% extends "([^"]+)"', text):
                if "/nobroker/" not in base:
                    blocks = set(re.findall(r"{% block (\w+)", text)) - {"about"}
                    self.assertLessEqual(blocks, BASES[base])


@alone
@tag("any-database")
class ThemeTests(SimpleTestCase):
    def test_every_page_renders_under_each_installed_theme(self):
        installed = [theme for theme in THEMES if find_spec(theme.partition(",")[0])]
        if not installed:
            self.skipTest("Needs django-unfold, django-jazzmin or django-admin-interface.")
        programs = {
            theme: spawn("-m", "tests.admin.themed", theme, cwd=ROOT, env=None)
            for theme in installed
        }
        for theme, program in programs.items():
            with self.subTest(theme=theme):
                finish(program)
