"""A search for one customer lists no other, because people act on all the jobs that it lists."""

import json
import re
from random import Random
from unittest import mock

from django.contrib.auth.models import User
from django.db import connection
from django.test import tag

from django_nobroker import task
from django_nobroker.admin.changelist import scanning
from django_nobroker.models import Attempt, Job
from django_nobroker.reports.search.word_search import WordSearch
from tests.support.admin.users import staff
from tests.support.admin_pages import JOBS, PageTestCase
from tests.support.commands import as_json

TAGS = {"locks", "plans"}


@task
def charge(*args, **kwargs):
    pass


def call(*args, subject=None, error=None, error_class="", **kwargs):
    return Job.objects.create(
        task=charge.module_path,
        payload_text=json.dumps({"args": args, "kwargs": kwargs}, separators=(",", ":")),
        subject=subject,
        last_error=error,
        error_class=error_class,
    ).pk


class CustomerTests(PageTestCase):
    def found(self, text, *, with_secrets=False, reads=True):
        jobs, search = Job.objects.using("default"), WordSearch("default", text, with_secrets)
        ids = list(jobs.values_list("pk", flat=True)) if reads else []
        matches = search.by_text(jobs, search.read(ids, with_attempts=True), with_attempts=True)
        return set(jobs.filter(matches).values_list("pk", flat=True))

    def assert_finds(self, ids, *texts):
        """Check the comparison in Python, and the one in the database."""
        for text in texts:
            self.assertEqual(self.found(text), set(ids), text)
            self.assertEqual(self.found(text, with_secrets=True, reads=False), set(ids), text)

    @tag("exhaustive", "locks")
    def test_number_matches_only_as_a_whole(self):
        own = [4242, "ORD-4242", [7, 4242, 100], "a\n4242", "订单4242号", "to_4242.pdf", "is 4242."]
        ids = [call(value) for value in own]
        for other in (42420, 14242, 3.4242, 4242.5, -4242, "4242-01-31", "08:15:00.4242", "a4242"):
            call(other)
        call("9c42e1ba-4242-abbb-accc-ad0e0f0a0b0c", "9c42e1ba-aaaa-4242-accc-ad0e0f0a0b0c")
        call(error='File "a.py", line 4242, in f\nb.py:4242', error_class="lib4242.Error")
        Attempt.objects.create(job_id=call(), fence=1, number=1, message="No order 42421")
        self.assert_finds(ids, "4242", "#4242", "charge 4242", "charge(4242)")

    def test_name_and_value_find_the_value_as_a_string(self):
        acme = call(tenant="acme")
        numbers = [call(customer_id=42), call(customer_id="42")]
        for other in ("acme-eu", "acme inc", "the acme"):
            call(tenant=other)
        call(old_tenant="acme", customer_id="420")
        self.assertEqual(self.found("tenant=acme"), {acme})
        self.assertEqual(self.found("customer_id=42"), set(numbers))
        call(error="No quota for shop='oslo-2'")
        self.assert_finds([call(error="No quota for shop='oslo'")], "shop=oslo")

    @tag("lengthy")
    def test_confirmation_shows_jobs_from_both_ends_without_their_secrets(self):
        ids = [call(f"customer{number}x", token="hunter2hunter2") for number in range(30)]
        self.log_in_with("view_job", "cancel_job")
        for action in ("cancel", "export"):
            data = {"action": action, "index": 0, "select_across": 1, "_selected_action": ids[0]}
            question = self.client.post(JOBS, data)
            shown = {int(number) for number in re.findall(r"customer(\d+)x", question.text)}
            self.assertEqual(shown, {*range(5), *range(25, 30)})
            self.assertContains(question, "Check these examples")
            self.assertNotContains(question, "hunter2")

    @tag("dialect")
    def test_search_that_mysql_gives_up_on_selects_nothing(self):
        if connection.vendor != "mysql" or connection.mysql_is_mariadb:
            self.skipTest("only MySQL limits the time of a pattern")
        job = call(error="-1," * 20_000)
        page = self.client.get(JOBS, {"q": "1"})
        self.assertContains(page, "The search failed")
        self.assertEqual(self.listed(page), set())
        data = {"action": "cancel", "index": 0, "select_across": 1, "_selected_action": job}
        self.assertNotContains(self.client.post(f"{JOBS}?q=1", data, follow=True), "take me back")

    @tag("exhaustive")
    def test_part_of_a_date_or_time_is_no_number(self):
        call("2026-12-31 12:12:12", "31/12/2026", "12/31/2026", "2026/12/31", "31.12.2026")
        self.assert_finds([], "charge 12", "charge 31", "charge 2026")

    def test_number_in_a_path_or_after_a_year_is_found(self):
        own = ["invoices/2026/4242.pdf", "tenants/4242/2026/", "/v1/4242", "INV-2026-4242"]
        self.assert_finds([*map(call, own)], "4242")

    @tag("lengthy")
    def test_host_is_found_without_its_port(self):
        own, _ = (call(error=f"No route to 10.0.0.{n}:6379 or db-{n}:5432") for n in (5, 55))
        self.assert_finds([own], "10.0.0.5", "db-5", "db-5 5432")

    def test_part_of_an_error_class_may_have_a_digit(self):
        self.assert_finds([call(error_class="boto3.S3UploadFailedError")], "s3", "S3Upload")

    @tag("lengthy")
    def test_string_in_a_call_or_a_list_matches_only_as_a_whole(self):
        own = call("acme", ["ann@example.com"], error="No tenant=acme.")
        for slug in ("acme-corp", "acme_eu", "acmes", "my-acme"):
            call(slug, ["joann@example.com"], error=f"No tenant={slug}.")
        self.assert_finds([own], 'charge("acme")', '["ann@example.com"]', "tenant=acme")

    @tag("exhaustive")
    def test_string_in_a_call_may_have_digits_and_any_letters(self):
        for slug in ("shop1", "4u", "müller", "ökohof", "ORD-42"):
            own, *_ = map(call, [slug, f"{slug}-eu", f"my-{slug}", f"{slug}_old"])
            self.assert_finds([own], f'charge("{slug}")')

    def test_usual_mentions_of_an_object_are_found(self):
        errors = ("No user with id {}", "Key (user_id)=({}) is missing", "User object ({})")
        for pk in (120, 12):
            ids = [call(error=error.format(pk)) for error in errors]
            ids += [call("auth.User", pk), call(model="auth.user", pk=pk)]
        call(7, "new_user", 12)
        self.assert_finds(ids, "user 12")

    @tag("exhaustive", "locks")
    def test_name_and_number_may_be_typed_with_id_or_punctuation(self):
        own, _ = (call({"client_id": pk, "n": 42}, error=f"client_id: {pk} = ?") for pk in (42, 7))
        typed = ("client id 42", "client_id: 42", "client_id = 42", "'client_id': 42")
        self.assert_finds([own], *typed)
        self.assertEqual(self.found('"client_id":42', with_secrets=True), {own})

    def test_long_list_of_numbers_stays_within_the_limits_of_the_regex_engine(self):
        job = call(user_ids=[*range(10_000, 20_000), 11])
        for text, ids in (("11", {job}), ("user 11", {job}), ("1", set())):
            self.assertEqual(self.found(text, with_secrets=True), ids, text)

    def test_code_matches_only_as_a_whole(self):
        own, *_ = map(call, ["ORD-42", "ORD-420", "WORD-42", "ORD-42-1"])
        self.assert_finds([own], "ord-42", 'charge("ORD-42")')

    def test_date_and_start_of_a_uuid_are_found(self):
        job = call("2026-01-31T08:42:00", "9c42e1b0-1234-4bbb-8ccc-0d0e0f0a0b0c")
        self.assert_finds([job], "2026-01-31", "9c42e1b0", "9c42e1b0-1234-4bbb-8ccc-0d0e0f0a0b0c")

    @tag("lengthy")
    def test_address_matches_only_as_a_whole(self):
        own = [call("Ann <Ann@example.com>"), call(error="Refused 'ann@example.com'.")]
        starts = ("jo", "jo.", "jo-", "jo_", "jo+", "o'", "jö")
        others = [call(f"{start}ann@example.com") for start in starts]
        call("ann@example.com.au", "ann@example.community")
        self.assert_finds(own, "ann@example.com", 'charge("ann@example.com")')
        self.assert_finds(own + others, "@example.com")

    @tag("lengthy")
    def test_name_and_value_are_one_word(self):
        own = call({"n": 7}, status="paid", client_id=42)
        call({"n": 70, "m": 7}, status="unpaid", old_status="paid", client_id=420, my_client_id=42)
        for text in ('status="paid"', "charge status=“paid”", "status='paid'", "client_id=42"):
            for with_secrets in (False, True):
                self.assertEqual(self.found(text, with_secrets=with_secrets), {own}, text)
        self.assert_finds([own], '"n": 7')

    @tag("exhaustive", "locks")
    def test_model_and_number_find_only_that_object(self):
        own = [call(subject="auth.user:12"), call(user_id=12), call(user_ids=[7, 12])]
        own += [call({"user": {"id": "12"}}), call(error="No user #12", subject="auth.group:7")]
        call(12, subject="auth.user:7", error="Blocked by user 12")
        call(user_id=7, subject="auth.group:12")
        call(12, template="new_user", superuser=12, user_ids=[112, 120])
        call(12, user_name="Bob")
        self.assert_finds(own, "user 12", "charge User #12")

    @tag("lengthy")
    def test_model_and_text_key_find_only_that_object(self):
        own, other = (call(key, "late", subject=f"auth.user:{key}") for key in ("ann", "joann"))
        self.assert_finds([own], "user ann")
        self.assert_finds([own, other], "user late")

    @tag("exhaustive")
    def test_other_name_and_number_skip_jobs_with_another_id(self):
        own = call(client_id=42, timeout=30)
        call(client_id=7, quantity=42)
        call(42, "client", subject="crm.client:7")
        self.assert_finds([own], "client 42", "client_id 42", "timeout 42")

    @tag("exhaustive", "locks")
    def test_quotes_match_any_part_and_are_offered_if_nothing_is_found(self):
        job = call(1987654320, "joann@example.com")
        for text in ("98765432", "charge ann@example.com"):
            page = self.client.get(JOBS, {"q": text})
            self.assertEqual(self.listed(page), set())
            self.assertEqual(self.listed(self.click(page, "Search for parts of words")), {job})
        for text in ("1987654320", "nothing", '"55"'):
            self.assertNotContains(self.client.get(JOBS, {"q": text}), "parts of words")

    def test_commands_match_whole_numbers_too(self):
        job = call(1987654320)
        self.assertEqual([row["id"] for row in as_json("list", "--search", "1987654320")], [job])
        self.assertEqual(as_json("list", "--search", "98765432"), [])

    @tag("exhaustive", "locks")
    def test_typed_text_is_no_pattern(self):
        call("1a2 12 112")
        for sign in [*".*+?|^$[]{}%_&~#", "[a]", "{2}", ".*", "é", "😀"]:
            self.assert_finds([call(f"1{sign}2")], f"1{sign}2")
        self.assert_finds(
            [], r"1\w2", "9\\", r"\d 12", "[ 9", "user 1 " * 5, "9" * 2000, "é" * 1999 + "1"
        )

    @tag("exhaustive", "locks")
    def test_masked_value_neither_adds_nor_removes_a_match(self):
        job = call(42, "client", password="client_id=987654 ann@example.com")
        for guess in ("987654", "client 987654", "client_id=987654", "ann@example.com", '"9876"'):
            self.assertEqual(self.found(guess), set(), guess)
            self.assertEqual(self.found(guess, with_secrets=True), {job}, guess)
        self.assertEqual(self.found("client 42"), {job})

    @tag("exhaustive", "locks")
    def test_each_documented_search_lists_one_of_many_similar_customers(self):
        random = Random(1)
        keys, addresses = [str(random.randrange(10, 99))], ["ann@example.com"]
        for digit in random.sample("123456789", 7):
            key, address = random.choice(keys), random.choice(addresses)
            keys.append(random.choice([key + digit, digit + key]))
            addresses.append(random.choice([f"a{digit}.{address}", f"{address}.a{digit}"]))
        jobs = [
            call(to, f"ORD-{key}", client_id=int(key), subject=f"auth.user:{key}")
            for key, to in zip(keys, addresses, strict=True)
        ]
        forms = "user {0}|auth.user:{0}|charge {0}|charge({0})|client_id={0}|ORD-{0}|{1}"
        for user in (User.objects.get(), staff("view_job")):
            self.client.force_login(user)
            # Later customers are derived from the first ones.
            for job, key, address in zip(jobs[:2], keys, addresses, strict=False):
                for text in forms.format(key, address).split("|"):
                    self.assertEqual(self.listed(self.client.get(JOBS, {"q": text})), {job}, text)

    @tag("exhaustive", "locks")
    @mock.patch.object(scanning, "MASKED", 1)
    def test_select_all_cancels_only_the_jobs_of_that_customer(self):
        own, *_ = (call(pk, subject=f"auth.user:{pk}") for pk in (12, 112, 120))
        data = {"action": "cancel", "index": 0, "select_across": 1, "_selected_action": own}
        self.confirm(self.client.post(f"{JOBS}?q=user+12", data))
        self.assertEqual(Job.objects.get(state="cancelled").pk, own)
