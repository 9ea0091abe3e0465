"""Finds the Task that a job names; nothing else is ever called for a job.

A path that cannot be imported may exist in another release (UnknownTask). One that leads to
something else than a Task is refused for good (NotATask).
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from pathlib import Path
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import django
from django.utils.version import get_version_tuple

from ..exceptions import NotATask, UnknownTask
from ..integrations import adapters
from ..values.failures import Failure
from .calls import signature_of

if TYPE_CHECKING:
    from .framework import Task

__all__ = [
    "FRAMEWORK",
    "INSTALL_BACKPORT",
    "SUPPORTED",
    "can_run",
    "find",
    "find_or_none",
    "if_imported",
    "is_path",
    "loading_if_unknown",
    "signature_of",
    "why_bypassed",
    "why_unfindable",
]


def _has_backport() -> bool:
    """Return whether django-tasks is installed in a version that has the API of Django 6.0."""
    try:
        backport = importlib.import_module("django_tasks")
    except ImportError:
        return False
    return get_version_tuple(getattr(backport, "__version__", "0")) >= (0, 12)


# The name of the tasks framework's package, and of its logger.
FRAMEWORK = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
# Whether that package is available.
SUPPORTED = django.VERSION >= (6, 0) or _has_backport()
INSTALL_BACKPORT = (
    "On Django 5.2, tasks require django-tasks 0.12 or later. Run: pip install 'django-tasks>=0.12'"
)
# What functions name as their module that were defined in a program's own file, in a process
# that `multiprocessing` started, by `runpy`, or in a shell.
NOT_IMPORTABLE = ("__main__", "__mp_main__", "<run_path>", None)
# The functions that were given to this package's @task.
declared: WeakSet[Callable[..., Any]] = WeakSet()
# What `find` calls before it tries a failed import again.
_loader: ContextVar[Callable[[], None] | None] = ContextVar("loader", default=None)


def can_run() -> bool:
    """Return whether this process can run jobs that name a task."""
    return SUPPORTED or bool(adapters.registry)


def find(path: str) -> Task[..., Any]:
    """Return the Task at a dotted path, which must be a module's attribute, as in Django.

    Raises UnknownTask if the path cannot be imported, whatever its module raises, and NotATask if
    it is something else. The standard library has no tasks, and is never imported for a job.
    """
    if not SUPPORTED:
        raise UnknownTask(f"The task {path:.200} cannot run here. {INSTALL_BACKPORT}")
    from .framework import Task

    module, _, name = path.rpartition(".")
    if not is_path(path):
        raise NotATask(f"{path!r:.200} is not the dotted path of a task.")
    if _is_standard(path.partition(".")[0]):
        raise NotATask(f"{path:.200} is in Python's standard library, which has no tasks.")
    try:
        if module not in sys.modules:
            importlib.invalidate_caches()
        found = vars(_import(module))
    except BaseException as error:
        # Even SystemExit: it must not end the worker.
        said = Failure.of(error).message.rstrip(".")
        raise UnknownTask(f"The task {path:.200} cannot be imported: {said:.500}.") from None
    if name not in found:
        raise UnknownTask(
            f"The task {path:.200} cannot be imported: its module does not define it."
        )
    task = found[name]
    if not isinstance(task, Task):
        raise NotATask(_why_no_task(path, task))
    return task


def _why_no_task(path: str, value: object) -> str:
    if type(value) is ModuleType:
        return f"{path:.200} is a module, not a Task. Add the name of one of its tasks."
    if _holds_task(value):
        return (
            f"{path:.200} is not a Task, because another decorator is above its @task. Swap the "
            "decorators, so that @task is on top."
        )
    return (
        f"{path:.200} is a {type(value).__name__:.100}, not a Task. Decorate the function with "
        "@task, above any other decorators."
    )


def _holds_task(value: object) -> bool:
    """Return whether a value keeps a task in an attribute, as a decorator's result does."""
    from .framework import Task

    try:
        # vars() and isinstance() would evaluate lazy objects.
        attributes = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return False
    return any(issubclass(type(attribute), Task) for attribute in attributes.values())


@contextmanager
def loading_if_unknown(load: Callable[[], None]) -> Iterator[None]:
    """Within the block, call `load` when a task's module first fails to import, and try again.

    An import cycle may only work in the order in which the site and its workers import it, and a
    library may be in a folder that a view adds to `sys.path`.
    """
    token = _loader.set(load)
    try:
        yield
    finally:
        _loader.reset(token)


def _import(module: str) -> ModuleType:
    try:
        return importlib.import_module(module)
    except Exception as error:
        load = _loader.get()
        # No order of imports brings back a module that was removed.
        if load is None or _says_missing(error, module):
            raise
    _loader.set(None)
    load()
    return importlib.import_module(module)


def _says_missing(error: Exception, module: str) -> bool:
    """Return whether the module or its package is missing, rather than one that it imports."""
    return isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}.")


def find_or_none(path: str) -> Task[..., Any] | None:
    """Return the Task at a dotted path, or None if this process has none there."""
    try:
        return find(path) if SUPPORTED and path else None
    except (NotATask, UnknownTask):
        return None


def if_imported(path: str) -> Task[..., Any] | None:
    """Return the Task at a dotted path if its module is already imported, else None."""
    module, _, name = path.rpartition(".")
    found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if found is None or not SUPPORTED:
        return None
    from .framework import Task

    return found if issubclass(type(found), Task) else None


def is_path(path: str) -> bool:
    """Return whether a text is a dotted path that fits into a job's row."""
    return "." in path and len(path) <= 255 and all(map(str.isidentifier, path.split(".")))


def why_unfindable(task: Task[..., Any]) -> str | None:
    """Return why no worker can find a task of this process by its path, or None if one can.

    What this process does not know for sure is left to the workers: their release may be another,
    and a program that has a worker of its own finds its own tasks.
    """
    module, name = task.func.__module__, task.func.__qualname__
    if module in NOT_IMPORTABLE and "django_nobroker.worker" not in sys.modules:
        return (
            f"The task {name} is defined in the main script, which workers cannot import. Move it "
            "to a module, such as an app's tasks.py, and import it from there."
        )
    if "." in name:
        return f"The task {task.module_path} is defined in a class. Define it at module level."
    if task.func in declared and (bypassed := why_bypassed(task)):
        return bypassed
    home = sys.modules.get(module)
    if home is None:
        return None
    there = vars(home).get(name)
    if isinstance(there, FunctionType):
        return (
            f"{task.module_path} refers to a plain function, not a task. Decorate the function "
            f"with @task, or assign the task to the same name: {name} = task({name})."
        )
    if there is None and task.func.__globals__.get("__name__") == module:
        return (
            f"Workers cannot find {task.module_path}: its module does not define that name. "
            "Define the task in a file that workers can import."
        )
    return None


def why_bypassed(task: Task[..., Any]) -> str | None:
    """Return a warning if workers would run another task, whose function this one wraps.

    Unless the project has declared it, it is no error: libraries wrap a task's function in a
    copy, for example to monitor it.
    """
    original = if_imported(task.module_path)
    if original is None or not _wraps(task.func, original.func):
        return None
    return (
        f"This task wraps the function of {task.module_path} and has copied its name, so workers "
        "run that task without the wrapper. If they need the wrapper, give it a name of its own, "
        f"and call {original.name}.call() from it."
    )


def _wraps(wrapper: Callable[..., Any], function: Callable[..., Any]) -> bool:
    """Return whether a function is somewhere below a wrapper's `functools.wraps`."""
    if wrapper is function:
        return False
    return inspect.unwrap(wrapper, stop=lambda inner: inner is function) is function


@lru_cache(maxsize=256)
def _is_standard(package: str) -> bool:
    """Return whether a top-level package is part of the standard library, by its location."""
    try:
        spec = importlib.util.find_spec(package)
    except (ImportError, ValueError):
        # A module without a file.
        return False
    if spec is None or spec.origin is None:
        return False
    if not spec.has_location:
        return True
    parts = Path(spec.origin).resolve().parts
    home = Path(sysconfig.get_path("stdlib")).resolve().parts
    return parts[: len(home)] == home and not {"site-packages", "dist-packages"} & {*parts}
