"""The shop's media jobs, which follow the guide to heavy jobs."""

from collections import Counter

from django.test import SimpleTestCase, TestCase, tag

from django_nobroker import Job
from django_nobroker.testing import run_due
from testproject.shop.media import tasks
from testproject.shop.models import Passage
from tests.docs.pages import page
from tests.docs.pasting import blocks_until, definitions, paste
from tests.shop.media import BAD, stand_in
from tests.support.processes import ROOT
from tests.support.work import Quiet


@tag("any-database")
class EmbeddingTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(stand_in())
        self.addCleanup(tasks.load_model.cache_clear)

    def add(self, texts):
        for text in texts:
            tasks.add_passage(text)

    def job_states(self):
        return Counter(Job.objects.values_list("state", flat=True))

    @tag("lengthy")
    def test_one_model_embeds_many_items_in_each_call(self):
        self.add(["abc"] * 35)
        run_due(raise_errors=True)
        self.assertEqual(tasks.load_model().calls, [32, 3])
        self.assertEqual([passage.vector for passage in Passage.objects.all()], [[3]] * 35)
        self.assertEqual(self.job_states(), {"done": 35})

    @tag("lengthy")
    def test_bad_and_deleted_items_do_not_hold_up_the_others(self):
        self.add(["first", "deleted", BAD, "last"])
        Passage.objects.filter(text="deleted").delete()
        run_due(skip_delays=True)
        vectors = dict(Passage.objects.values_list("text", "vector"))
        self.assertEqual(vectors, {"first": [5], BAD: [], "last": [4]})
        self.assertEqual(self.job_states(), {"done": 3, "dead": 1})


class GuideTests(SimpleTestCase):
    def test_jobs_follow_the_guide(self):
        files = paste(blocks_until(page("docs/how-to/heavy-jobs.md")))
        guide = definitions(files["shop.embeddings"] + files["shop.tasks"])
        own = definitions((ROOT / "testproject/shop/media/tasks.py").read_text("utf-8"))
        self.assertEqual(own, guide)
