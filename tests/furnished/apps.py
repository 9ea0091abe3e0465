from django.apps import AppConfig
from django.db.backends.signals import connection_created

from django_nobroker.signals import worker_stopped

from . import parts


class FurnishedConfig(AppConfig):
    name = "tests.furnished"

    def ready(self):
        worker_stopped.connect(parts.close_tracker)
        if parts.has("wrapper"):
            connection_created.connect(parts.add_wrapper)
        if parts.has("session_setup"):
            connection_created.connect(parts.set_up_session)
