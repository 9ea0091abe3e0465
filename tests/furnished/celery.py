"""The site's Celery application."""

from celery import Celery

app = Celery(set_as_current=False, fixups=[])
app.conf.update(
    broker_url="nobroker://", imports=["tests.furnished.jobs"], worker_hijack_root_logger=False
)
