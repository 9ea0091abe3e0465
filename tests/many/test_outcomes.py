"""Each job gets the outcome of its own item."""

import random
from dataclasses import dataclass, field
from decimal import Decimal
from uuid import UUID

from django.contrib.auth.models import Group
from django.test import SimpleTestCase

from django_nobroker import Reject
from django_nobroker.tasks.item_outcomes import Items, WrongShape

NO = Reject()


@dataclass
class Document:
    id: int = field(repr=False)


class MatchingTests(SimpleTestCase):
    def test_any_order_and_form_of_keys_finds_the_same_items(self):
        rng = random.Random(1)
        forms = [int, str, float, Decimal, lambda pk: Group(pk=pk)]
        for _ in range(200):
            items = rng.choices(range(30), k=20)
            meant = {pk: rng.choice([NO, f"result {pk}"]) for pk in rng.sample(items, 10)}
            pairs = [(rng.choice(forms)(pk), outcome) for pk, outcome in meant.items()]
            rng.shuffle(pairs)
            returned = rng.choice([dict, list, iter])(pairs)
            self.assertEqual(Items(items).outcomes(returned), [*map(meant.get, items)])

    def test_keys_as_a_database_returns_them(self):
        key = UUID(int=1)
        self.assertEqual(Items([str(key), "x"]).outcomes({key: NO}), [NO, None])
        self.assertEqual(Items([Decimal("1.5"), 2]).outcomes({Decimal("1.50"): NO}), [NO, None])

    def test_similar_items_keep_their_own_results(self):
        items = [True, 1, "2", 2]
        self.assertEqual(
            Items(items).outcomes((one, repr(one)) for one in items), [*map(repr, items)]
        )

    def test_exception_wins(self):
        self.assertEqual(Items([5, 5]).outcomes([(5, NO), ("5", "sent"), (5, "sent")]), [NO, NO])

    def test_changed_and_copied_dictionaries_name_their_items(self):
        matcher = Items(items := [{"id": 1, "a": 0}, {"id": 2, "a": 0}, {"id": 3, "a": 0}])
        items[0]["id"] = 3
        returned = [(items[0], NO), ({"a": 0, "id": 2}, "copy")]
        self.assertEqual(matcher.outcomes(returned), [NO, "copy", None])

    def test_objects_that_look_alike_are_told_apart(self):
        self.assertEqual(
            Items([Document(1), Document(2)]).outcomes([(Document(2), NO)]), [None, NO]
        )

    def test_error_for_no_item_fails_those_left_out(self):
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            self.assertEqual(Items([1]).outcomes({"secret": "fine"}), [None])
            left_out, named = Items([1, 2]).outcomes({"secret": NO, 2: "fine"})
        self.assertEqual((type(left_out), left_out.__cause__, named), (Reject, NO, "fine"))
        self.assertNotIn("secret", str(logs.output))

    def test_other_shapes_are_refused(self):
        for returned in (0, 2, True, "ab", [1, 2], ["ab", "cd"], [{"a": 1, "b": 2}], [(1, 2, 3)]):
            kinds = {*map(type, Items([1, 2]).outcomes(returned))}
            self.assertEqual(kinds, {WrongShape}, returned)

    def test_error_of_a_generator_is_that_of_the_call(self):
        with self.assertRaisesMessage(TypeError, "int()"):
            Items([1]).outcomes((item, int(None)) for item in [1])
