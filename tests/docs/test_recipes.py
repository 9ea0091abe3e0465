"""The bad days of the guides to webhooks, slow APIs, workflows and more, in one project.

Each guide is pasted into an app with its name, and its stories are in a module with that name.
"""

from importlib.util import find_spec
from unittest import skipUnless

from django.test import tag

from .bad_day.site import UUID_KEY, BadDayTestCase
from .pages import DOCS, page
from .pasting import blocks_until, paste
from .project import change

SERVICE = "from tests.docs.bad_day.service import service\n"
# Each guide, with the code that it leaves to its reader.
GUIDES = {
    "from-celery": {"charge(number): ...": "charge(number): service(number)"},
    "heavy-jobs": {},
    "limits": {
        "update_balance(account_id): ...": "update_balance(account_id): service(account_id)"
    },
    "resumable-jobs": {},
    "slow-apis": {},
    "task-results": {"...  # import one row": "service(row)"},
    "webhooks": {},
    "workflows": {'print("In stock:", ': "service("},
    "write-a-handler": {
        "    with transaction.atomic():": "    service()\n    with transaction.atomic():",
        "...  # the job's writes": "Entry.objects.create()",
        "from django.db import": "from .models import Entry\nfrom django.db import",
    },
}
# The reader's models, and a stand-in for that of django-tasks-db.
MODELS = {
    "heavy_jobs": f"""
class Passage(models.Model):
    {UUID_KEY}
    text = models.TextField()
    vector = models.JSONField(default=list)
""",
    "slow_apis": f"""
class Answer(models.Model):
    {UUID_KEY}
    question = models.TextField()
    text = models.TextField()
""",
    "write_a_handler": "class Entry(models.Model): ...",
    "django_tasks_db": """
from django.utils.module_loading import import_string

class DBTaskResult(models.Model):
    status = models.TextField(default="READY")
    backend_name = models.TextField(default="default")
    task_path = models.TextField()
    args_kwargs = models.JSONField()

    @property
    def task(self):
        return import_string(self.task_path)
""",
}
SETTINGS = """
LLM_URL, LLM_KEY, LLM_MODEL = "http://127.0.0.1", "key", "mock"
NOBROKER["PERIODIC"] = {}
NOBROKER["MAX_ATTEMPTS"] = 3
"""


def app_of(guide):
    return guide.replace("-", "_")


def pasted(guide):
    """Return a guide's modules, moved into its app."""
    blocks = change(blocks_until(page(f"docs/how-to/{guide}.md")), GUIDES[guide])
    return {
        f"{app_of(guide)}.{name.partition('.')[2]}": SERVICE + source
        for name, source in paste(blocks).items()
        if name not in ("mysite.settings", "shop.apps")
    }


@skipUnless(all(map(find_spec, ("celery", "httpx", "openai"))), "needs celery, httpx and openai")
class RecipeTests(BadDayTestCase):
    def play_guides(self, guides, stories, **options):
        """Paste the guides beside the one to other programs, which needs settings and URLs."""
        files = {
            f"{app}.models": f"from django.db import models\n{source}"
            for app, source in MODELS.items()
        }
        files["shop.consumer"] = (DOCS / "how-to/workers/consumer.py").read_text("utf-8")
        for guide in guides:
            files |= pasted(guide)
        apps = ["shop", "django_tasks_db", *map(app_of, guides)]
        names = [f"tests.docs.stories.{name}" for name in stories]
        self.env["JOBS_TOKEN"] = "x" * 64
        self.play("other-programs", *names, apps=apps, files=files, settings=SETTINGS, **options)

    def test_bad_day(self):
        self.play_guides(GUIDES, [*map(app_of, GUIDES), "other_programs", "from_django_tasks_db"])

    @tag("faults")
    def test_two_tenants_with_equal_ids(self):
        self.play_guides(["limits", "task-results", "webhooks"], ["equal_ids"], tenants=True)
