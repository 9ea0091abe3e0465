"""A reader who pastes a guide's blocks into the files that they name gets no NameError."""

import ast
import re
from textwrap import dedent

from django.test import SimpleTestCase, tag

from .names import missing_names
from .pages import DOCS, Page, pages
from .pasting import IMPORTS, blocks_until, paste


def guides():
    return [page for page in pages() if page.name.startswith("docs/how-to/")]


def guide(*parts):
    """Return a page of these paragraphs. Those that begin with a file's name are blocks."""
    parts = [dedent(part).strip() for part in parts]
    fenced = [f"```python\n{part}\n```" if part.startswith("# ") else part for part in parts]
    return Page(DOCS / "example.md", "\n\n".join(fenced))


def is_python(text):
    try:
        nodes = ast.parse(text).body
    except SyntaxError:
        return False
    return any(not isinstance(node, ast.Expr | ast.AnnAssign) for node in nodes)


class GuideTests(SimpleTestCase):
    def test_every_name_is_defined_imported_or_listed(self):
        self.assertEqual([message for page in guides() for message in missing_names(page)], [])

    def test_every_python_block_names_its_file(self):
        for page in guides():
            for block in page.of("python"):
                self.assertTrue(block.file, f"{page}, line {block.line}")

    def test_no_python_is_fenced_as_text(self):
        for page in guides():
            for block in page.of("text"):
                self.assertFalse(is_python(block.text), f"{page}, line {block.line}")

    @tag("exhaustive")
    def test_deleting_any_import_is_noticed(self):
        for page in guides():
            for line in self.imports(page):
                text = re.sub(rf"(?m)^( *){re.escape(line)}$", r"\1pass", page.text)
                with self.subTest(page=page, line=line):
                    self.assertTrue(missing_names(Page(page.path, text)))

    def imports(self, page):
        """Return the imports, except those with a comment, which are there for their effect."""
        return {
            block.text.split("\n")[node.lineno - 1].strip()
            for block in page.of("python")
            for node in ast.walk(ast.parse(block.text))
            if isinstance(node, IMPORTS)
            and node.lineno == node.end_lineno
            and not re.search("[#*]", block.text.split("\n")[node.lineno - 1])
        }


class MissingNameTests(SimpleTestCase):
    def missing(self, *parts):
        return [message.split()[-1] for message in missing_names(guide(*parts))]

    def test_import_counts_only_in_its_file(self):
        first = "# shop/a.py\nimport os"
        self.assertEqual(self.missing(first, "# shop/a.py\ndef f(): os.sep"), [])
        self.assertEqual(self.missing(first, "# shop/b.py\ndef f(): os.sep"), ["os"])

    def test_import_in_a_later_section_comes_too_late(self):
        parts = ("# shop/a.py\ndef f(): os.sep", "## Later", "# shop/a.py\nimport os")
        self.assertEqual(self.missing(*parts), ["os"])

    def test_readers_models_and_settings_must_be_listed(self):
        code = "# shop/a.py\nfrom django.conf import settings\nfrom .models import A\nsettings.KEY"
        self.assertEqual(self.missing("See `A` and `KEY`.", code), ["A", "KEY"])
        self.assertEqual(self.missing("`A` and `KEY` are your own.", code), [])

    def test_listed_model_still_needs_its_import(self):
        self.assertEqual(self.missing("`A` is your model.", "# shop/a.py\nA.objects"), ["A"])


class PastingTests(SimpleTestCase):
    def assert_pasted(self, blocks, expected):
        page = guide(*(f"# shop/a.py\n{block}" for block in blocks))
        self.assertEqual(paste(page.blocks)["shop.a"].strip(), ast.unparse(ast.parse(expected)))

    def test_replacement_keeps_its_place_and_brings_what_it_needs(self):
        self.assert_pasted(
            ["def f(): 1\ndef g(): 2", "import os\nN = 3\n@task(N)\ndef f(): ...\ndef h(): 4"],
            "import os\nN = 3\n@task(N)\ndef f(): 1\ndef g(): 2\ndef h(): 4",
        )

    def test_dots_keep_fields_and_options(self):
        self.assert_pasted(
            ["class A: a = 1\n@task(1)\ndef f(): 1", "class A: ...; b = 2\n@task(...)\ndef f(): 2"],
            "class A: a = 1; b = 2\n@task(1)\ndef f(): 2",
        )

    def test_stage_has_the_blocks_up_to_the_end_of_its_section(self):
        page = guide("## One", "# a.py", "### Detail", "# b.py", "## Two", "# c.py")
        self.assertEqual([block.file for block in blocks_until(page, "One")], ["a", "b"])
