"""Sphinx configuration. The navigation is generated from the sections and links of README.md."""

import re
import shutil

project = html_title = "django-nobroker"
copyright = "django-nobroker contributors"
extensions = ["myst_parser"]
root_doc = "README"
html_theme = "furo"
html_static_path = ["_static"]
html_css_files = ["custom.css"]
myst_heading_anchors = 4
# Smart quotes would turn the -- of command-line options into a dash.
smartquotes = False


def add_navigation(app, docname, source):
    """Append a hidden toctree to the home page for each of its sections."""
    if docname != root_doc:
        return
    for section in source[0].split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        pages = "\n".join(dict.fromkeys(re.findall(r"]\(([\w/-]+)\.md\)", section)))
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{pages}\n```\n"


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
    app.connect("build-finished", add_index)
