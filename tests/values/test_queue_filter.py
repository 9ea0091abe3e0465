"""Matching queues against names and patterns."""

from django.test import SimpleTestCase

from django_nobroker.values.queue_filter import QueueFilter


class QueueFilterTests(SimpleTestCase):
    def test_served_queues(self):
        known = ["a", "a.b", "axb", "org-", "org-1", "org-1-test", "Org-2", "my-org-3"]
        for text, served in {
            "*": known,
            "": [],
            "org-*": ["org-", "org-1", "org-1-test"],
            "a.*": ["a.b"],
            "*rg-*, !*-test, !org-": ["org-1", "Org-2", "my-org-3"],
            "new, a, org-1, !org*": ["new", "a"],
        }.items():
            with self.subTest(text):
                self.assertEqual(QueueFilter.parse(text).among(known), served)
                self.assertEqual(str(QueueFilter.parse(text)), text)

    def test_name_decides_the_position_before_the_first_matching_pattern(self):
        served = QueueFilter(("org-*", "*", "org-bulk"))
        self.assertEqual([served.position(one) for one in ("org-1", "a", "org-bulk")], [0, 1, 2])

    def test_star_alone_does_not_list_a_queue(self):
        served = QueueFilter(("*", "a", "org-*"))
        self.assertEqual([served.lists(one) for one in ("a", "org-1", "b")], [True, True, False])

    def test_queries_read_all_queues_only_for_patterns(self):
        self.assertEqual(QueueFilter(("a", "b"), ("c*",)).scope, ("a", "b"))
        self.assertIsNone(QueueFilter(("a", "b*")).scope)
