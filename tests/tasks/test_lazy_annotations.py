"""From Python 3.14 on, annotations may name types that are imported only for type checkers."""

import sys
from unittest import skipUnless
from uuid import UUID

from django.test import SimpleTestCase, tag

from django_nobroker import Unique, policy
from django_nobroker.tasks.typed import parameters


@tag("any-database")
@skipUnless(sys.version_info >= (3, 14), "Earlier versions evaluate annotations at once.")
class LazyAnnotationTests(SimpleTestCase):
    def test_policy_does_not_evaluate_the_context_or_the_result(self):
        @policy(typed=True, unique=Unique("{key}"))
        def function(context: Missing, key: UUID) -> Missing: ...  # noqa: F821

        self.assertEqual(parameters(function, True)["key"][1].label, "UUID")
