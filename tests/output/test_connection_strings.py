"""No output shows any part of a password that a connection string repeats.

The oracle is the password itself: letters that no output has otherwise, around one other character.
"""

import json
import random
import re
import string

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.test import Client, SimpleTestCase, TestCase, tag

from django_nobroker import Job, Limit, Queue
from django_nobroker.masking.credentials import MASK
from django_nobroker.output.texts import JobTexts, hide_received, remember_secrets
from django_nobroker.testing import run_due
from django_nobroker.transitions.gates.keys import gate_name
from tests.gates.base import admit
from tests.support.admin.users import staff
from tests.support.admin_pages import JOBS, LETTERS
from tests.support.commands import as_json, nobroker
from tests.support.logs import logger, store_logs
from tests.support.work import Quiet

SEED = 1
FORMS = (
    "host=db5 password={} dbname=shop",
    "Server=db;Pwd={};UID=sa",
    "jdbc:mysql://db/shop?user=ann&password={}&ssl=1",
    "postgres://ann:{}@db/shop",
    "scott/{}@prod",
    "scott:{}@tcp(db)/shop",
    "db:5432:shop:scott:{}",
    "mysql -p{} shop",
    "Authorization: Bearer {}",
    "password: '{}'",
    '{{"password": "{}"}}',
)
# Every letter and digit behaves like these.
CHARACTERS = f"{string.punctuation}{string.whitespace}a7é"
# Each half of a password is made of these, so three in a row are a leak. Links spell keys in hex.
LETTERS_OF_PASSWORD = "JQXZ"
LEAK = r"[JQXZ]{3}|(?:4a|51|58|5a){4}"
PASSWORD = "JQXZJQ&ZXQJZX,JQX"
DSN = FORMS[0].format(PASSWORD)


def password_with(character, chance):
    head, tail = ("".join(chance.choices(LETTERS_OF_PASSWORD, k=7)) for _ in range(2))
    return f"{head}{character}{tail}"


def unsaved(payload, **columns):
    return Job(task="", backend="", payload_text=json.dumps(payload), **columns)


class TextTests(SimpleTestCase):
    @tag("lengthy")
    def test_every_character_in_every_form_is_masked(self):
        chance = random.Random(SEED)
        for form in FORMS:
            texts = []
            for character in CHARACTERS:
                password = password_with(character, chance)
                texts += self.outputs(form.format(password), password)
            with self.subTest(form):
                self.assertNotRegex("\n".join(texts), LEAK)

    def outputs(self, dsn, password):
        payload = {"dsn": dsn, "password": password}
        job = unsaved(payload, metadata_text=json.dumps({"to": dsn}))
        texts = JobTexts(job)
        remember_secrets(job, "connect", dsn)
        return [
            texts.arguments,
            str(texts.metadata),
            texts.json(json.dumps([dsn])),
            texts.message("OSError", dsn),
            texts.text(hide_received(job, repr(dsn))),
            "" if texts.repeats_secret else texts.editable_payload,
            # A result with a password that the payload lacks.
            JobTexts(unsaved(1)).json(json.dumps(payload)),
        ]

    def test_rest_of_the_string_stays_readable(self):
        shown = JobTexts(unsaved({"dsn": DSN, "password": PASSWORD})).payload_value
        self.assertEqual(shown["dsn"], f"host=db5 password={MASK} 1 dbname=shop")

    def test_payload_stays_editable_if_a_pattern_matches_the_whole_password(self):
        for payload in (
            {"dsn": "postgres://ann:open-sesame@db/shop", "password": "open-sesame"},
            {"headers": "Authorization: Bearer abcd1234efgh", "auth": "Bearer abcd1234efgh"},
        ):
            self.assertFalse(JobTexts(unsaved(payload)).repeats_secret)

    def test_payload_that_repeats_a_link_stays_editable(self):
        for link in (
            "https://example.com/login?token=JQXZJQXZ1234",
            "https://example.com/login?token=JQXZJQXZ1234&next=/home",
            f"https://example.com/reset/MQ/cgk2ab-{'0123456789abcdef' * 2}/",
        ):
            texts = JobTexts(unsaved({"magic_link": link, "body": f"Click {link}"}))
            self.assertFalse(texts.repeats_secret)
            self.assertNotRegex(texts.editable_payload, "JQXZ|abcdef")

    def test_password_that_contains_a_pattern_is_masked_whole(self):
        password = "JQXZJQ&pwd=ZXQJZX"
        self.assertNotRegex("".join(self.outputs(f"scott/{password}@prod", password)), LEAK)

    def test_ordinary_values_of_a_result_stay_readable(self):
        for masked in (
            {"password_changed_at": "warehouse"},
            {"token_owner": "warehouse"},
            {"credentials": {"user": "warehouse", "password": PASSWORD}},
            {"tokens": {"model": "warehouse"}},
        ):
            shown = JobTexts(unsaved(1)).mask({**masked, "table": "warehouse.orders"})
            self.assertEqual(shown["table"], "warehouse.orders")

    def test_result_keeps_each_entry_whose_key_is_a_secret(self):
        outcomes = {"JQXZJQ-1": "sent", "ZXQJZX-2": "failed"}
        result = {"devices": [{"token": token} for token in outcomes], "outcomes": outcomes}
        shown = JobTexts(unsaved(1)).mask(result)
        self.assertEqual(shown["outcomes"], {MASK: "sent", f"{MASK} (2)": "failed"})

    def test_any_secret_of_a_result_widens_a_mask(self):
        shown = JobTexts(unsaved(1)).mask({"password_of_db": PASSWORD, "dsn": DSN})
        self.assertNotRegex(str(shown), LEAK)

    def test_every_character_in_every_form_of_a_key_is_masked(self):
        chance = random.Random(SEED)
        # The last form is too long for a key, and is cut inside the password.
        forms = (*FORMS, "db" * 70 + "/{}" + "@prod" * 9)
        for character in CHARACTERS:
            password = password_with(character, chance)
            texts = JobTexts(unsaved({"password": password}))
            for form in forms:
                self.assertNotRegex(texts.gate(gate_name("limit", form.format(password))), LEAK)


def connect(job):
    dsn = job.step("connect", lambda: job.payload["dsn"])
    logger.info("Connecting to %s", dsn)
    job.set_progress(0.5, dsn)
    raise OSError(f"Refused: {dsn}")


class SiteTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        store_logs(self)
        self.client.force_login(staff("view_job", "pause_key"))

    def enqueue(self, dsn, password, **payload):
        payload |= {"dsn": dsn, "password": password}
        return Queue().enqueue(payload, limit=Limit(1, key="db:{dsn}"), max_attempts=1)

    def outputs(self, pages):
        urls = [JOBS, LETTERS, *(f"{JOBS}{page}/" for page in ("gates", "overview", "log"))]
        ids = list(Job.objects.values_list("pk", flat=True))
        urls += [f"{JOBS}{job.pk}/change/" for job in pages]
        texts = [self.client.get(url, follow=True).text.replace("<wbr>", "") for url in urls]
        for action in ("export", "export_csv") if ids else ():
            data = {"action": action, "_selected_action": ids, "confirmed": "yes"}
            texts.append(self.client.post(JOBS, data).text)
        texts += [nobroker("show", str(job.pk)) for job in pages]
        texts += [nobroker(verb) for verb in ("list", "dlq", "keys")]
        return "\n".join([*texts, str([*LogEntry.objects.values()])])

    def assert_no_leak(self, text):
        # A CSRF token or a signature may have any letters.
        text = re.sub(r'(?<=[":])[A-Za-z0-9_-]{43,64}"', "", text)
        leaks = [text[leak.start() - 60 : leak.end()] for leak in re.finditer(LEAK, text)]
        self.assertEqual(leaks[:3], [])

    def play(self, cases):
        """Fail a job of each case, block another at its paused key, and delete both."""
        dead = [self.enqueue(*case) for case in cases]
        with self.assertLogs("django_nobroker") as logs:
            run_due("default", connect)
        blocked = [self.enqueue(*case) for case in cases]
        for row in as_json("keys"):
            self.client.post(f"{JOBS}gates/{row['key'].encode().hex()}/", {"action": "pause"})
        admit()
        self.assertEqual(sum(row["paused"] for row in as_json("keys")), len(cases))
        before = self.outputs(dead[:3] + blocked[:3])
        self.assertIn("Connecting to", before)
        self.assertIn("is paused until it is resumed", before)
        Job.objects.all().delete()
        self.assert_no_leak("\n".join([*logs.output, before, self.outputs([])]))

    def test_password_is_in_no_output(self):
        self.play([(FORMS[2].format(PASSWORD), PASSWORD)])

    @tag("lengthy")
    def test_no_character_and_no_form_leaks(self):
        chance = random.Random(SEED)
        passwords = [password_with(character, chance) for character in CHARACTERS]
        chance.shuffle(passwords)
        forms = [FORMS[index % len(FORMS)] for index in range(len(passwords))]
        self.play(list(zip(map(str.format, forms, passwords), passwords, strict=True)))

    def test_list_masks_the_key_of_jobs_with_large_payloads(self):
        for _ in range(2):
            self.enqueue(f"scott/{PASSWORD}@prod", PASSWORD, text="x " * 20_000)
        admit()
        page = self.client.get(JOBS).text.replace("<wbr>", "")
        self.assertIn(f"db:scott/{MASK}@prod", page)
        self.assert_no_leak(page)

    def test_list_shows_the_keys_of_many_large_payloads(self):
        for dsn in [f"scott/{PASSWORD}@prod", *(f"shop-{number}" for number in range(13))] * 2:
            self.enqueue(dsn, PASSWORD, text="x" * 700_000)
        admit()
        page = self.client.get(JOBS).text.replace("<wbr>", "")
        self.assertEqual(len({*re.findall(r"“db:shop-\d+”", page)}), 13)
        self.assertIn(f"db:scott/{MASK}@prod", page)
        self.assert_no_leak(page)

    def test_list_masks_a_key_whose_password_is_named_only_in_a_long_string(self):
        script = f"password='{PASSWORD}' {'x ' * 20_000}"
        for _ in range(2):
            self.enqueue(f"scott/{PASSWORD}@prod", "", script=script)
        admit()
        self.assert_no_leak(self.client.get(JOBS).text.replace("<wbr>", ""))

    @tag("lengthy")
    def test_stored_error_of_a_job_with_a_large_payload_has_no_tail(self):
        job = self.enqueue(DSN, PASSWORD, text="x " * 300_000)
        run_due("default", connect)
        masked = FORMS[0].format(MASK)
        self.assertEqual(Job.objects.get(pk=job.pk).last_error, f"OSError: Refused: {masked}")

    def edit(self, job, payload):
        root = Client()
        root.force_login(User.objects.create_superuser("root"))
        url = f"{JOBS}{job.pk}/payload/"
        seen = root.get(url).context["edit"].seen
        return root.post(url, {"payload": json.dumps(payload), "seen": seen, "save": ""})

    def test_editor_refuses_a_change_that_would_show_the_tail(self):
        job = Queue().enqueue({"dsn": DSN, "password": PASSWORD})
        answer = self.edit(job, {"dsn": DSN, "password": "replaced-one"})
        self.assertContains(answer, "is repeated in payload.dsn")

    def test_removing_another_secret_leaves_no_tail_in_the_stored_error(self):
        Queue().enqueue({"password": PASSWORD, "token": "open-sesame"}, max_attempts=1)
        job = Queue().nack(Queue().lease_one(), error=f"Refused: https://db/?password={PASSWORD}")
        self.edit(job, {"password": PASSWORD})
        self.assertEqual(Job.objects.get().payload, {"password": PASSWORD})
        self.assertNotRegex(nobroker("show", str(job.pk)), LEAK)
