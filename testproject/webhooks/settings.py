"""The shop's settings with the webhooks app, which needs more packages."""

from testproject.settings import *  # noqa: F403
from testproject.settings import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "testproject.webhooks"]
NOBROKER = {
    "TIMEOUT": 600,
    "PERIODIC": {
        "check-webhooks": {"task": "testproject.webhooks.tasks.check_deliveries", "every": 300},
    },
}
