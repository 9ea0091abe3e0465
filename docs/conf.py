"""Sphinx configuration. The navigation is generated from the lists in README.md and contents/."""

import re
import shutil
import sys
from pathlib import Path

from docutils import nodes
from pygments.lexers.sql import PostgresLexer
from sphinx import addnodes
from sphinx.util.docutils import SphinxRole

sys.path.insert(0, str(Path(__file__).parent))
import python_names

project = html_title = "django-nobroker"
copyright = "django-nobroker contributors"
extensions = ["myst_parser", "sphinx.ext.intersphinx"]
root_doc = "README"
html_theme = "furo"
html_static_path = ["_static"]
html_css_files = ["custom.css"]
myst_heading_anchors = 4
# Smart quotes would turn the -- of command-line options into a dash.
smartquotes = False
add_module_names = False
# The headings already name the functions.
toc_object_entries = False
# A local list of the names that the manual uses, so that a build needs no network.
intersphinx_mapping = {"django": ("https://docs.djangoproject.com/en/stable/", "django.inv")}


class Defines(SphinxRole):
    """Index a Python name where a directive can't stand, such as in a table: `kind path`."""

    def run(self):
        """Return an anchor and its entry in the index."""
        kind, path = self.text.split()
        owner, _, name = path.rpartition(".")
        self.env.domains["py"].note_object(path, kind, path)
        entry = ("single", f"{name} ({kind} in {owner})", path, "", None)
        return [addnodes.index(entries=[entry]), nodes.inline(ids=[path])], []


def index_names(app, docname, source):
    """Index the Python names that a reference page defines."""
    source[0] = python_names.marked(docname.removeprefix("reference/"), source[0])


def link_to_django(app, doctree):
    """Link a page's first mention of each name in django.inv."""
    names = {}
    for kind, paths in app.env.intersphinx_named_inventory["django"].items():
        call = "()" if kind in {"py:function", "py:method"} else ""
        names |= {path.rpartition(".")[2] + call: path for path in paths}
    for code in list(doctree.findall(nodes.literal)):
        if isinstance(code.parent, nodes.paragraph) and (path := names.pop(code.astext(), None)):
            link = addnodes.pending_xref(refdomain="py", reftype="obj", reftarget=path)
            link["refexplicit"] = True
            code.parent.replace(code, link)
            link.append(code)


def toctree(text, caption=""):
    """Return a hidden toctree of the pages whose links begin the list items of a text."""
    pages = re.findall(r"^(?:-|\d+\.) \[.+?]\(([\w./-]+)\.md\)", text, re.MULTILINE)
    options = [":hidden:", f":caption: {caption}"] if caption else [":hidden:"]
    return "\n".join(["", "```{toctree}", *options, "", *pages, "```", ""])


def add_navigation(app, docname, source):
    """Give the sidebar a group for each section of the home page, and fold those of contents/."""
    if docname == root_doc:
        for section in source[0].split("\n## ")[1:]:
            source[0] += toctree(section, caption=section.partition("\n")[0])
        source[0] += "\n```{toctree}\n:hidden:\n\nIndex of Python names <genindex>\n```\n"
    elif docname.startswith("contents/"):
        source[0] += toctree(source[0])


def add_changelog(app, docname, source):
    """Show the repository's changelog as a page."""
    if docname == "changelog":
        path = app.srcdir.parent / "CHANGELOG.md"
        app.env.note_dependency(path)
        source[0] = path.read_text(encoding="utf-8").replace("](docs/", "](")


def add_index(app, exception):
    """Serve the home page at the site's root."""
    if exception is None and app.builder.name == "html":
        shutil.copy(app.outdir / "README.html", app.outdir / "index.html")


def setup(app):
    """Connect the hooks."""
    app.connect("source-read", add_navigation)
    app.connect("source-read", add_changelog)
    app.connect("source-read", index_names)
    app.connect("doctree-read", link_to_django)
    app.add_role("defines", Defines())
    # The generic SQL lexer fails on PostgreSQL's DO $$ blocks.
    app.add_lexer("sql", PostgresLexer)
    app.connect("build-finished", add_index)
