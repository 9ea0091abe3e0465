"""Settings of workers whose only log handler is a JobLogHandler on the root logger."""

from tests.concurrency.programs.settings import *  # noqa: F403

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"job": {"class": "django_nobroker.log.JobLogHandler"}},
    "root": {"handlers": ["job"], "level": "INFO"},
}
