"""Settings of a project with the admin, the HTTP API and the monitoring URLs."""

from benchmarks.harness.admin_settings import *  # noqa: F403

TOKEN = "only-for-the-benchmarks-0123456789abcdef"
NOBROKER = {
    "QUEUES": {"webhooks": {"HANDLER": "benchmarks.shop.tasks.deliver"}},
    "METRICS_TOKEN": TOKEN,
    "API_CLIENTS": {
        "shop": {"TOKEN": TOKEN, "QUEUES": ["webhooks"], "ALLOW": ["enqueue", "work", "manage"]}
    },
}
ROOT_URLCONF = "benchmarks.shop.urls"
# Many jobs fail on purpose.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"none": {"class": "logging.NullHandler"}},
    "root": {"level": "ERROR", "handlers": ["none"]},
    "loggers": {"django": {"level": "ERROR"}},
}
