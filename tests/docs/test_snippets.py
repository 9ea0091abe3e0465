"""Every Python snippet runs, and prints what the page says that it prints."""

import codeop
import re

from django.contrib.auth import get_user_model
from django.test import SimpleTestCase, TestCase, tag

from .pages import PROGRAMS, TUTORIAL, pages
from .play import SHOWN_ONLY, Play

# A statement as it is typed into a shell.
TYPED = re.compile(r"^>>> .*(?:\n[.]{3}.*)*", re.MULTILINE)


@tag("any-database")
class SnippetTests(TestCase):
    """One test for each page, made below."""

    def play(self, page):
        # The shop that the pages speak of has a customer.
        get_user_model().objects.create_user("ann", "ann@example.org")
        with Play(page, self) as play:
            play.run()


def method(page):
    @tag("lengthy")
    def test(self):
        self.play(page)

    return test


for _page in pages():
    # The tutorial needs a project of its own, which `test_new_project` gives it.
    if _page.of("python", "pycon") and _page.name not in {TUTORIAL, *PROGRAMS}:
        _name = _page.name.removesuffix(".md").replace("/", "_").replace("-", "_").lower()
        setattr(SnippetTests, f"test_{_name}", method(_page))


class TypingTests(SimpleTestCase):
    def test_shell_examples_compile_as_typed(self):
        """Python's shell wants an empty line after a block, before the next statement."""
        for page in pages():
            for block in page.of("pycon"):
                for typed in TYPED.findall(block.text):
                    with self.subTest(page=page, typed=typed):
                        source = re.sub("^(>>>|[.]{3}) ?", "", typed, flags=re.MULTILINE)
                        self.assertIsNotNone(codeop.compile_command(source))


class FenceTests(SimpleTestCase):
    LANGUAGES = {
        "python",
        "pycon",
        "console",
        "sh",
        "bash",
        "js",
        "html",
        "sql",
        "dockerfile",
        "ini",
        "yaml",
        "text",
        "mermaid",
    }

    def test_every_code_block_names_its_language(self):
        for page in pages():
            for block in page.blocks:
                self.assertIn(block.language, self.LANGUAGES, f"{page}, line {block.line}")

    def test_few_blocks_are_not_run(self):
        blocks = [block for page in pages() for block in page.of("python", "pycon")]
        shown = [block for block in blocks if SHOWN_ONLY in block.marks]
        self.assertGreater(len(blocks), 20)
        self.assertLessEqual(len(shown), 4)

    def test_every_fence_is_closed(self):
        for page in pages():
            self.assertNotIn("```", page.prose, page)
