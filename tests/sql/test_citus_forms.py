"""The package's writes avoid the forms that Citus refuses in a distributed schema.

These tests need only plain PostgreSQL, which parses each statement and knows which of its
functions are immutable.
"""

import re
from contextlib import contextmanager
from datetime import timedelta
from unittest import skipUnless

from django.db import connection, transaction
from django.test import TestCase
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job, Limit, Queue, Rate, send, sql, transitions
from django_nobroker.api.workers import RemoteWorker
from django_nobroker.transitions import correct, moves, steps
from django_nobroker.transitions.gates import joining
from tests.support.citus import not_on_citus
from tests.support.logs import logger, ran, store_logs
from tests.support.preparing import needs_preparing
from tests.support.reports import count_attempts
from tests.task_samples import add

# Values of a query's `commandType` in a parse tree.
UPDATE, INSERT, DELETE = "2", "3", "4"


def parse(statement):
    """Return PostgreSQL's parse tree. A node is a dict with a list of values for each field."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"CREATE PROCEDURE parsed() BEGIN ATOMIC {statement}; END")
        cursor.execute("SELECT prosqlbody::text FROM pg_proc WHERE proname = 'parsed'")
        [text] = cursor.fetchone()
        transaction.set_rollback(True)
    stack = [root := {"body": []}]
    for token in re.findall(r"[{}]|(?:\\.|[^\s(){}])+", text):
        field = next(reversed(stack[-1].values()))
        if token == "{":
            stack.append({"kind": []})
            field.append(stack[-1])
        elif token == "}":
            stack.pop()
        elif token.startswith(":"):
            stack[-1][token[1:]] = []
        else:
            field.append(token)
    return root["body"]


def find(values, *kinds):
    """Return the nodes of these kinds, or else all nodes, at any depth."""
    found = []
    for node in values:
        if isinstance(node, dict):
            if not kinds or node["kind"][0] in kinds:
                found.append(node)
            for field in node.values():
                found += find(field, *kinds)
    return found


def volatility(node):
    """Return "i", "s" or "v" if the node's own function is immutable, stable or volatile."""
    if "funcid" in node or "opfuncid" in node:
        function = (node.get("funcid") or node["opfuncid"])[0]
    elif node["kind"] == ["COERCEVIAIO"]:
        function = f"(SELECT typinput FROM pg_type WHERE oid = {node['resulttype'][0]})"
    else:
        return "s" if node["kind"] == ["SQLVALUEFUNCTION"] else "i"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT provolatile FROM pg_proc WHERE oid = {function}")
        return cursor.fetchone()[0]


def in_expressions(values):
    """Yield the refused forms in expressions. Citus allows more in their subqueries."""
    for node in values:
        if not isinstance(node, dict) or node["kind"] == ["QUERY"]:
            continue
        if node["kind"][0] in {"CASE", "CASEEXPR", "COALESCE", "COALESCEEXPR"}:
            if any(volatility(inner) != "i" for inner in find([node])):
                yield "mutable function in CASE or COALESCE"
        elif volatility(node) == "v":
            yield "volatile function"
        elif volatility(node) == "s" and find([node], "VAR"):
            yield "stable function of a column"
        elif node["kind"] == ["SUBSCRIPTINGREF"]:
            # As the value of a column, this crashes the coordinator of Citus 13.2.0.
            yield "array subscript"
        for field in node.values():
            yield from in_expressions(field)


def refused_forms(statement):
    found = set()
    for query in find(parse(statement), "QUERY"):
        [command] = query["commandType"]
        if command in {UPDATE, DELETE}:
            found.update(in_expressions(query["targetList"] + query["jointree"]))
        elif command == INSERT and query["hasSubLinks"] == ["true"]:
            found.add("subquery in VALUES")
    return found


@skipUnless(connection.vendor == "postgresql", "needs PostgreSQL's parser")
@not_on_citus("the server itself refuses these forms")
class RefusedFormsTests(TestCase):
    @contextmanager
    def assertAccepted(self):
        with CaptureQueriesContext(connection) as queries:
            yield
        statements = {query["sql"] for query in queries}
        writes = [one for one in statements if re.match(r"\s*(INSERT|UPDATE|DELETE|WITH)", one)]
        self.assertTrue(writes)
        for statement in writes:
            self.assertEqual(refused_forms(statement), set(), statement)

    def test_each_refused_form_is_detected(self):
        for value, form in {
            "COALESCE(started_at, now())": "mutable function in CASE or COALESCE",
            "CASE WHEN gated THEN CURRENT_TIMESTAMP END": "mutable function in CASE or COALESCE",
            "started_at + INTERVAL '1 second'": "stable function of a column",
            "queue::timestamptz": "stable function of a column",
            "now() + random() * INTERVAL '1 second'": "volatile function",
            "(ARRAY[started_at])[1]": "array subscript",
        }.items():
            update = f"UPDATE nobroker_job SET started_at = {value}"
            for statement in (update, f"WITH changed AS ({update}) SELECT 1"):
                with self.subTest(statement):
                    self.assertEqual(refused_forms(statement), {form})
        for rows in ("((SELECT 'a'))", "('a'), ((SELECT 'b'))"):
            insert = f"INSERT INTO nobroker_job (queue) VALUES {rows}"
            self.assertEqual(refused_forms(insert), {"subquery in VALUES"})

    def test_every_move_alone_and_in_a_batch(self):
        values = {"float": 0.5, "integer": 1, "text": "a", "time": "2030-01-02 03:04:05+00:00"}
        for move in (*vars(moves).values(), *vars(steps).values()):
            if isinstance(move, sql.Transition):
                rows = [(n, n, *(values[kind] for kind in move.columns.values())) for n in (1, 2)]
                with self.subTest(move.name), self.assertAccepted():
                    sql.dialect(connection).move(connection, move, rows[:1])
                    sql.dialect(connection).move(connection, move, rows)

    def test_life_of_plain_and_gated_jobs(self):
        queue = Queue()
        for gates in ({}, {"limit": Limit(2, key="a"), "rate": Rate(9, per=1, key="b")}):
            with self.subTest(gates), self.assertAccepted():
                queue.enqueue(0, delay=60, **gates)
                queue.enqueue_many(range(4), **gates)
                first, second = queue.lease(2)
                queue.ack(first)
                queue.nack(second)
                self.assertEqual(queue.jobs.cancel(), 4)
                self.assertEqual(queue.jobs.retry(delay=600, spread=60, keep_times=True), 4)
                self.assertEqual(queue.jobs.cancel(), 4)
                self.assertEqual(queue.jobs.retry(delay=600, spread=60), 4)
                self.assertEqual(queue.jobs.run_now(), 4)
                queue.purge()

    @needs_preparing
    def test_combined_statements_of_a_round_and_an_ack(self):
        job = Queue().enqueue({})
        placed = [(job.pk, 0, "2030-01-02 03:04:05+00:00")]
        updated = {1: {"state": "done", "result": sql.JobResult(9)}, 2: {"check_at": None}}
        with self.assertAccepted():
            sql.combined.write(connection, updated, [3], moves.PLACE, placed)
        with self.assertAccepted():
            sql.combined.move_with_event(connection, moves.ACK, (job.pk, 1, "null"), "done")

    def test_holding_the_jobs_of_a_task(self):
        for _ in range(3):
            add.enqueue(1)
        Queue().lease()
        with self.assertAccepted():
            transitions.pause_task("default", add, 60)
            self.assertEqual(Queue().lease(), [])
            transitions.throttle_task("default", add, 2)
            transitions.resume_task("default", add)

    def test_delivery_of_a_message(self):
        job = Queue().enqueue({})
        with self.assertAccepted():
            send(job, "approval", True)
        self.assertEqual(Job.objects.get().steps.get().value, "true")

    def test_postponing_members_of_a_batch(self):
        job = Queue().enqueue({})
        with self.assertAccepted():
            joining._shift("default", [job.pk], timedelta(minutes=1), skip_locked=True)

    def test_counts_of_tasks(self):
        with self.assertAccepted():
            for tasks in ("a", "abc", "abc"):
                count_attempts(*tasks, done=[1])

    def test_heartbeat_of_an_http_worker(self):
        with self.assertAccepted():
            RemoteWorker("client", "default")._heartbeat(30)

    def test_life_of_a_log(self):
        store_logs(self)
        with self.assertAccepted(), self.assertLogs("django_nobroker"):
            job = ran(lambda job: logger.info("a") or 1 / 0, max_attempts=6)
            self.assertTrue(correct(job, "2"))
            Queue().purge()
