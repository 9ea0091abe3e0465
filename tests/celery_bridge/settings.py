"""Settings of processes that store Celery's results in the job database."""

from tests.concurrency.programs.settings import *  # noqa: F403
from tests.concurrency.programs.settings import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "django_celery_results"]
