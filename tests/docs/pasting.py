"""Puts a guide's blocks together into files, as its reader would.

Imports go to the top. A definition replaces an earlier one of the same name, in its place, and
takes along the new code above it in its block. Other code is appended. In a replacement, `...`
stands for the earlier body, or for the earlier arguments of a decorator.
"""

import ast
from collections import defaultdict

from .play import ALTERNATIVE, SHOWN_ONLY, for_this_django

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
IMPORTS = (ast.Import, ast.ImportFrom)


def blocks_until(guide, heading=None):
    """Return the Python blocks up to the end of a `##` section, except the alternatives."""
    stages = guide.stages
    if heading is not None and heading not in stages:
        raise LookupError(f"{guide} has no section {heading!r}.")
    blocks = []
    for name, stage in stages.items():
        blocks += [block for block in stage if block.language == "python"]
        if name == heading:
            break
    return [block for block in blocks if not {ALTERNATIVE, SHOWN_ONLY} & {*block.marks}]


def paste(blocks):
    """Return the source of each module that the blocks name."""
    modules = defaultdict(list)
    for block in blocks:
        nodes = ast.parse(for_this_django(block.text)).body
        if block.file == "mysite.settings":
            modules[block.file] += nodes
        else:
            modules[block.file] = merge(modules[block.file], nodes)
    return {name: ast.unparse(ast.Module(nodes, [])) + "\n" for name, nodes in modules.items()}


def merge(old, new):
    """Return the statements of a module or class after the new ones were pasted into it."""
    merged = list(old)
    added = []
    for node in new:
        names = [name_of(statement) for statement in merged]
        name = name_of(node)
        if name is None or name not in names:
            added.append(node)
            continue
        index = names.index(name)
        merged[index : index + 1] = [*added, fill_in(node, merged[index])]
        added = []
    return sorted(merged + added, key=lambda node: not isinstance(node, IMPORTS))


def definitions(source):
    """Return the code of each function, class and constant, without comments."""
    return {name_of(node): ast.unparse(node) for node in ast.parse(source).body if name_of(node)}


def name_of(node):
    if isinstance(node, DEFINITIONS):
        return node.name
    if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
        return node.targets[0].id
    return None


def fill_in(new, old):
    """Replace each `...` in a definition with what the earlier one has there."""
    if not isinstance(new, DEFINITIONS):
        return new
    if ast.unparse(new.body[0]) == "...":
        new.body = merge(old.body, new.body[1:])
    for index, decorator in enumerate(new.decorator_list):
        if ast.unparse(decorator).endswith("(...)"):
            new.decorator_list[index] = old.decorator_list[index]
    return new
