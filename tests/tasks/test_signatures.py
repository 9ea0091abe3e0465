"""What a task takes is what its function can be called with, under whatever decorators."""

import contextlib
import functools
import itertools
from types import SimpleNamespace
from unittest import TestCase

from django_nobroker.tasks.calls import check_arguments


def shown_as(other):
    """Show the parameters of another function, as decorators do."""
    return functools.wraps(other)


def two(a, b=0): ...


@contextlib.contextmanager
def inside():
    yield


FUNCTIONS = (
    lambda: None,
    lambda a: None,
    lambda a, b=0: None,
    lambda a, /, b=0: None,
    lambda a, b=0, /: None,
    lambda a, *, b: None,
    lambda a, *, b=0: None,
    lambda *a, b=0: None,
    lambda a, *others: None,
    lambda a, **others: None,
    lambda *args, **kwargs: None,
    lambda a=0, b=0, *args, c, d=0, **kwargs: None,
    shown_as(two)(lambda *args, **kwargs: None),
    shown_as(two)(lambda b: None),
    shown_as(two)(lambda: None),
    inside()(two),
    inside()(inside()(lambda *, a: None)),
)


class Proxy:
    """Passes for the function that it calls with one argument more, as those of wrapt do."""

    __class__ = type(two)

    def __init__(self, function):
        self.function = function

    def __getattr__(self, name):
        return getattr(self.function, name)

    def __call__(self, *args, **kwargs):
        return self.function("first", *args, **kwargs)


def task_of(function, takes_context=False):
    return SimpleNamespace(
        func=function, takes_context=takes_context, module_path="shop.tasks.sample", name="sample"
    )


def fits(call, *args, **kwargs):
    try:
        call(*args, **kwargs)
    except TypeError:
        return False
    return True


class SignatureTests(TestCase):
    def test_argument_check_agrees_with_python(self):
        names = ("a", "b", "c", "context")
        given = [set(n) for size in range(4) for n in itertools.combinations(names, size)]
        for function in FUNCTIONS:
            for count, named, has_context in itertools.product(range(4), given, (False, True)):
                args, kwargs = [1] * count, dict.fromkeys(named, 2)
                context = [None] * has_context
                with self.subTest(function=function, args=args, kwargs=kwargs, context=context):
                    self.assertEqual(
                        fits(check_arguments, task_of(function, has_context), args, kwargs),
                        fits(function, *context, *args, **kwargs),
                    )

    def test_function_proxy_is_checked_by_its_call_signature(self):
        check_arguments(task_of(Proxy(two)), [], {})
        check_arguments(task_of(Proxy(two)), [1, 2, 3], {"c": 1})

    def test_unresolvable_annotations_are_ignored(self):
        def update(order: "nowhere.Order"): ...  # noqa: F821

        check_arguments(task_of(update), [1], {})

    def test_the_error_names_a_misspelt_argument_not_the_one_it_replaces(self):
        with self.assertRaisesRegex(TypeError, "unexpected keyword argument 'aa'"):
            check_arguments(task_of(two), [], {"aa": 1})

    def test_error_names_the_argument_and_the_signature(self):
        with self.assertRaisesRegex(TypeError, r"shop.tasks.sample: .*'c'.* takes \(b=0\)"):
            check_arguments(task_of(two, takes_context=True), [], {"c": 1})
        with self.assertRaisesRegex(TypeError, r"sample.using\(priority=...\)"):
            check_arguments(task_of(two), [1], {"priority": 1})
