"""Finds the function that a handler's dotted path names."""

from __future__ import annotations

import importlib
from typing import Any

from ..exceptions import HandlerNotFound


def find_function(path: str) -> Any:
    """Import `package.module.function` or `package.module:Class.method`.

    Raises HandlerNotFound if there is nothing, and whatever the module raises.
    """
    module, colon, name = path.partition(":")
    if not colon:
        module, _, name = path.rpartition(".")
    if not module or not name:
        raise HandlerNotFound(f"{path!r:.200} is not the dotted path of a function.")
    try:
        found = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name and (module == error.name or module.startswith(f"{error.name}.")):
            raise HandlerNotFound(
                f"Could not find the module {module} for the handler {path}. For a method, use "
                "module:Class.method."
            ) from error
        raise
    for part in name.split("."):
        if not hasattr(found, part):
            raise HandlerNotFound(
                f"The module {module} does not define {name} for the handler {path}."
            )
        found = getattr(found, part)
    return found
