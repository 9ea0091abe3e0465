"""An application that configures logging again, with a schedule that fails. For workers only."""

import logging.config
from datetime import UTC, datetime

from celery import Celery, signals

logger = logging.getLogger(__name__)
# As the first dictConfig() does if the project has imported Celery by then.
logging.getLogger("celery.beat").disabled = True
entry = {"task": "greet", "schedule": 0.5, "last_run_at": datetime(2000, 1, 1, tzinfo=UTC)}
app = Celery()
app.conf.update(broker_url="nobroker://", beat_schedule={"report": {**entry, "args": [1]}})


@signals.setup_logging.connect
def configure(**kwargs):
    handlers = {"console": {"class": "logging.StreamHandler"}}
    logging.config.dictConfig({"version": 1, "handlers": handlers, "root": {"handlers": handlers}})


@app.task(name="greet", shared=False)
def greet():
    logger.warning("Hello from the task")
