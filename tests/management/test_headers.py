"""The rules that tell a header from data. `test_files` has whole files."""

from django.test import SimpleTestCase

from django_nobroker.management.files import headers


class RuleTests(SimpleTestCase):
    def test_each_rule_decides_its_example(self):
        for rule in headers.RULES:
            with self.subTest(rule.example):
                row, *below = (line.split(",") for line in rule.example.split(" / "))
                table = headers.table_of(row, below)
                first = next(other for other in headers.RULES if other.applies(table))
                self.assertEqual(first.example, rule.example)
                self.assertIs(headers.judge(row, below), rule.kind)
