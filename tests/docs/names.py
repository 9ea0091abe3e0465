"""Finds the names that a page's code uses, and that its reader wouldn't have."""

import ast
import builtins
import doctest
import re
import symtable
from collections import defaultdict
from importlib.util import resolve_name

from django.conf import global_settings

SHELL = "the shell"
# The top-level packages of the reader's project, besides those that a page creates.
PROJECT = {"mysite", "shop", "accounts"}
# What `startproject` assigns.
GENERATED = {
    "mysite.settings": {"BASE_DIR", "DATABASES", "INSTALLED_APPS", "MIDDLEWARE", "TEMPLATES"},
    "mysite.urls": {"urlpatterns"},
}


def missing_names(page):
    """Return a message for each name that a file lacks at the end of the section that uses it."""
    own = readers_names(page)
    defined = defaultdict(set, {file: set(names) for file, names in GENERATED.items()})
    missing = []
    for stage in page.stages.values():
        blocks = [block for block in stage if block.language in ("python", "pycon")]
        for block in blocks:
            defined[block.file or SHELL] |= defined_in(block)
        for block in blocks:
            file = block.file or SHELL
            names = used_in(block) - defined[file] - set(dir(builtins))
            if file.startswith("mysite.settings"):
                names -= {name for name in own if name.isupper()}
            names |= borrowed_by(block, defined) - own
            missing += [f"{page}, line {block.line}: {file} lacks {name}" for name in sorted(names)]
    return missing


def readers_names(page):
    """Return the names in those sentences that speak of something as the reader's."""
    sentences = re.split(r"[.:!?]\s|\n\n", page.prose)
    own = " ".join(sentence for sentence in sentences if re.search(r"\b[Yy]our\b", sentence))
    return set(re.findall(r"`(\w+)`", own))


def source_of(block):
    if block.language == "python":
        return block.text
    return "".join(example.source for example in doctest.DocTestParser().get_examples(block.text))


def defined_in(block):
    symbols = symtable.symtable(source_of(block), "block", "exec").get_symbols()
    return {symbol.get_name() for symbol in symbols if symbol.is_assigned() or symbol.is_imported()}


def used_in(block):
    """Return the global names that the block reads."""
    tables = [symtable.symtable(source_of(block), "block", "exec")]
    used = set()
    while tables:
        table = tables.pop()
        tables += table.get_children()
        symbols = [symbol for symbol in table.get_symbols() if symbol.is_referenced()]
        used |= {symbol.get_name() for symbol in symbols if symbol.is_global()}
    return {name for name in used if not name.startswith("__")}


def borrowed_by(block, defined):
    """Return the settings and the imports from the project that no block has defined."""
    packages = PROJECT | {file.split(".")[0] for file, names in defined.items() if names}
    borrowed = set()
    for node in ast.walk(ast.parse(source_of(block))):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "settings":
            if node.attr not in {*defined["mysite.settings"], *dir(global_settings)}:
                borrowed.add(node.attr)
        elif isinstance(node, ast.ImportFrom):
            package = (block.file or "").rpartition(".")[0]
            module = resolve_name("." * node.level + (node.module or ""), package)
            if module.split(".")[0] in packages:
                names = {alias.name for alias in node.names} - {"*"} - defined[module]
                borrowed |= {name for name in names if not defined[f"{module}.{name}"]}
    return borrowed
