"""Settings of the processes that use a cluster. CLUSTER_DATABASE is its entry, as JSON."""

import json
import os

DATABASES = {"default": json.loads(os.environ["CLUSTER_DATABASE"])}
INSTALLED_APPS = ["django_nobroker"]
SECRET_KEY = "for the tests only"
USE_TZ = True
NOBROKER = {
    "BACKOFF": {"base": 0.1, "factor": 2.0, "max_delay": 1.0},
    "QUEUES": {
        name: {"HANDLER": f"tests.concurrency.clusters.load.{name}"}
        for name in ("atomic", "limited", "ordered", "tick", "reader", "locker")
    },
    "PERIODIC": {"tick": {"queue": "tick", "every": 1}},
} | json.loads(os.environ["CLUSTER_NOBROKER"])
