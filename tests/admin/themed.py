"""Opens the pages of the admin under a theme: `python -m tests.admin.themed unfold`.

In a process of its own, because a theme changes Django's admin for good.
"""

import sys
import warnings

import django
from django.conf import settings

from tests import settings as suite


def main(theme):
    """Return what is wrong with the pages, in lines; nothing if all are whole."""
    # What a theme warns of is none of our business.
    warnings.simplefilter("ignore")
    own = {name: getattr(suite, name) for name in dir(suite) if name.isupper()}
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    apps = [*theme.split(","), *suite.INSTALLED_APPS]
    settings.configure(
        **own | {"DATABASES": {"default": database}, "INSTALLED_APPS": apps, "ALLOWED_HOSTS": ["*"]}
    )
    django.setup()
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
    return "\n".join(find_faults())


def find_faults():
    """Yield what is wrong with the pages."""
    from django.contrib.auth.models import User
    from django.test import Client

    from django_nobroker import Job, Queue
    from tests.support.admin.schedules import add

    from .letters import dead

    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    letters = dead(3)
    add("sync")
    Job.objects.filter(pk=Queue("tasks").enqueue(None).pk).update(task="shop.pay")
    for path, *texts in pages(letters[0]):
        response = client.get(f"/admin/nobroker/{path}")
        body = response.content.decode()
        if response.status_code != 200:
            yield f"{path}: {response.status_code}"
        yield from (f"{path}: without {text!r}" for text in texts if text not in body)
    asked = {"action": "retry", "index": 0, "_selected_action": [job.pk for job in letters]}
    question = client.post("/admin/nobroker/deadletter/", asked)
    if "Retry 3 jobs?" not in question.content.decode():
        yield "deadletter/: no question"


def pages(letter):
    """Return the addresses of pages, each with what must be on it."""
    job, history = f"job/{letter.pk}/", f'/{letter.pk}/history/">History<'
    return [
        ("job/", f"{job}change/", "nobroker-count-dead"),
        ("joboverview/", "Open dead letters", "nobroker-chart"),
        ("job/failing/", "waiting to be retried"),
        ("job/tasks/shop.pay/", "Failure rate"),
        ("job/log/", "No activity has been"),
        (f"{job}change/", history, "Last error", "nobroker/job.css", "Discard"),
        (f"{job}payload/", "Payload as JSON"),
        (f"{job}history/",),
        ("deadletter/", "Retry all…", "By cause", 'x-model="action"'),
        ("deadletter/", 'form="nobroker-row-retry"', 'id="nobroker-row-retry"'),
        ("deadletter/groups/", "ValueError", "Retry all"),
        ("queuecontrol/", "emails", "Pause"),
        ("queuecontrol/emails/change/", "Last hour", 'history/">History<'),
        ("queuecontrol/emails/history/",),
        ("schedule/", "sync", "Add periodic job"),
        ("schedule/add/", "Payload as JSON"),
        ("schedule/sync/change/", "View jobs", "Run now"),
        ("workerprocess/", "No workers are running", "live.js"),
    ]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]) or 0)
