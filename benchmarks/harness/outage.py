"""Dead letters as a worker leaves them: 21 attempts, with the chained tracebacks of `requests`."""

import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import requests
from django.db import connection

from django_nobroker import task
from django_nobroker.models import Attempt, Job

# Stands for the order's number, which differs in each copy of a job.
ORDER = "7777777"
HANGS_UP = 0


@task(backoff={"base": 0})
def charge(url, token):
    """Call an API that is down."""
    retries = requests.adapters.Retry(0, status_forcelist=[402, 503])
    with requests.Session() as session:
        session.trust_env = False
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retries))
        session.get(url, headers={"X-Token": token}, timeout=30)


class Api(BaseHTTPRequestHandler):
    """Answers with the status that ends the path."""

    def do_GET(self):
        """Fail."""
        if (status := int(self.path.rpartition("/")[2])) != HANGS_UP:
            self.send_response_only(status)
            self.end_headers()


def run(statuses):
    """Run one job for each status until it is dead, in an empty database."""
    with HTTPServer(("127.0.0.1", 0), Api) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for status in statuses:
            url = f"http://127.0.0.1:{server.server_port}/orders/{ORDER}/{status}"
            charge.enqueue(url, token=f"tk_{ORDER}x")
        while Job.objects.exclude(state="dead").exists():
            worker = [sys.executable, "-m", "django", "nobroker_work", "--burst"]
            subprocess.run(worker, check=True, capture_output=True)
        server.shutdown()


def copy_attempts(originals):
    """Give each copied dead letter the attempts of the job with its ID modulo `originals`.

    As in an outage, the first attempts of all jobs come before the second ones.
    """
    columns = [field.column for field in Attempt._meta.concrete_fields if not field.primary_key]
    values = {column: f"a.{column}" for column in columns}
    values |= {"job_id": "j.id", "message": "j.last_error"}
    attempts = list(Attempt.objects.order_by("number").values_list("pk", "job", "number"))
    with connection.cursor() as cursor:
        for pk, job, number in attempts:
            if number == attempts[-1][2]:
                # Nothing compares the earlier tracebacks, and plain copies are much faster.
                values["traceback"] = with_order("a.traceback", "j.id")
            cursor.execute(
                f"INSERT INTO nobroker_attempt ({', '.join(values)})"
                f" SELECT {', '.join(values.values())} FROM nobroker_job j, nobroker_attempt a"
                f" WHERE a.id = {pk} AND j.state = 'dead' AND j.attempts = {attempts[-1][2]}"
                f" AND j.id > {originals} AND (j.id - {job}) % {originals} = 0"
            )


def with_order(column, pk):
    """Return SQL for a column's text with an order number of its own."""
    return f"REPLACE({column}, '{ORDER}', CAST(1000000 + {pk} AS CHAR(7)))"
