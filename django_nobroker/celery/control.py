"""Answers Celery's remote control commands from the tables, in the caller's process.

The processes that share a host and a --name are one node, like the pool of a Celery worker.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from celery import Celery
from celery.utils.functional import maybe_list
from celery.worker import control as panel
from celery.worker import state as worker_state
from kombu import Queue

from .. import conf, sql
from ..compat import cached_property
from ..db.clock import Now
from ..models import Job, JobQuerySet, State, WorkerProcess
from . import commands, messages, revocations
from .app import app_with_tasks, get_app, is_serial, known_queues
from .records import DAY, Kind, Records, keys
from .worker import node_name

# A worker rewrites its record more often than this.
KEEP_WORKER = DAY


def describe_worker(app: Celery, identity: str) -> None:
    """Record what only a worker knows: its tasks, and their queues."""
    queues = known_queues(app)
    tasks = panel.registered(SimpleNamespace(app=app))
    Records(Kind.WORKER, identity).put({"tasks": tasks, "queues": sorted(queues)}, KEEP_WORKER)


def record_totals(identity: str) -> None:
    """Record how many tasks of each name this process has started."""
    Records(Kind.WORKER, identity).put({"total": worker_state.total_count.copy()}, KEEP_WORKER)


def execute(command: dict[str, Any]) -> list[dict[str, Any]]:
    """Carry out a command and return each node's reply, or raise NotImplementedError."""
    method, arguments, wants_reply = command["method"], command["arguments"], "reply_to" in command
    if is_revoke := method in ("revoke", "terminate"):
        _revoke(command)
    elif not (wants_reply or commands.is_builtin(method)):
        commands.broadcast(command)
    elif method not in QUESTIONS:
        raise NotImplementedError(
            f"nobroker:// does not support the remote control command {method!r}"
            f"{'' if commands.is_builtin(method) else ' with a reply'}. Use the admin or "
            "manage.py nobroker."
        )
    nodes = [n for n in _nodes() if commands.is_addressed(n.name, command)] if wants_reply else []
    if is_revoke:
        return [{node.name: panel.ok("tasks flagged as revoked")} for node in nodes]
    return [{node.name: getattr(node, method)(**arguments)} for node in nodes]


def _revoke(command: dict[str, Any]) -> None:
    arguments = command["arguments"]
    terminate = command["method"] == "terminate" or arguments.get("terminate")
    signal = revocations.signal_named(arguments.get("signal")) if terminate else None
    ids = maybe_list(arguments["task_id"]) or ()
    if command.get("destination") or (command.get("pattern") and command.get("matcher")):
        _refuse_partial_revocation(command, ids)
    for task_id in ids:
        revocations.revoke(task_id, signal)


def _refuse_partial_revocation(command: dict[str, Any], ids: Any) -> None:
    """Raise if a node that isn't addressed could run one of the tasks."""
    nodes = _nodes()
    named = [node for node in nodes if commands.is_addressed(node.name, command)]
    if nodes and named == nodes:
        return
    holders = [process.identity for node in named for process in node.processes]
    for task_id in ids:
        jobs = revocations.jobs_of(task_id)
        if not jobs.filter(leased_by__in=holders).exclude(state=State.READY).exists():
            raise NotImplementedError(
                f"Nothing was revoked: nobroker:// revokes a task for all workers, but the task "
                f"{task_id} hasn't started on the given destination. Omit the destination."
            )


def _nodes() -> list[Node]:
    up: Any = WorkerProcess.objects.using(sql.database(None)).up().annotate(now=Now())
    # Only a worker that has loaded the tasks has described itself. One without queues belongs to
    # another ENVIRONMENT.
    up = up.filter(identity__in=keys(Kind.WORKER)).exclude(queues="")
    nodes: dict[str, Node] = {}
    for process in up.order_by("started_at", "identity"):
        if (name := node_name(process)) not in nodes:
            nodes[name] = Node(name, earlier=list(nodes.values()))
        nodes[name].processes.append(process)
    return list(nodes.values())


def _jobs() -> JobQuerySet:
    return Job.objects.using(sql.database(None)).filter(backend=messages.BACKEND)


class Node:
    """Has one method for each of QUESTIONS, which returns what a Celery worker would."""

    def __init__(self, name: str, earlier: list[Node]) -> None:
        self.name = name
        self.processes: list[Any] = []
        self._earlier = earlier

    def ping(self) -> Any:
        return panel.ok("pong")

    def active(self, safe: bool | None = None) -> list[Any]:
        return [info for is_running, info in self._leased(safe) if is_running]

    def reserved(self) -> list[Any]:
        return [info for is_running, info in self._leased(None) if not is_running]

    def scheduled(self) -> list[Any]:
        # The first node that serves a queue reports its jobs.
        return [
            {"eta": job.available_at.isoformat(), "priority": 6, "request": self._info(job, None)}
            for job in _jobs().delayed().order_by("available_at").iterator()
            if self._serves(job.queue) and not any(n._serves(job.queue) for n in self._earlier)
        ]

    def query_task(self, ids: Any) -> dict[str, Any]:
        return {
            info["id"]: ["active" if is_running else "reserved", info]
            for is_running, info in self._leased(None)
            if info["id"] in maybe_list(ids)
        }

    def revoked(self) -> list[str]:
        return revocations.revoked_ids()

    def registered(self, taskinfoitems: Any = None, builtins: bool = False) -> Any:
        if not (taskinfoitems or builtins) and "tasks" in self._records[-1]:
            return self._records[-1]["tasks"]
        return panel.registered(SimpleNamespace(app=app_with_tasks()), taskinfoitems, builtins)

    def active_queues(self) -> list[Any]:
        known = get_app().amqp.queues
        names = {*known, *conf.current().queues}
        for process, record in zip(self.processes, self._records, strict=True):
            names.update(record.get("queues", ()), process.served.named)
        served = [name for name in sorted(names) if self._serves(name)]
        queues = [known[name] if name in known else known.new_missing(name) for name in served]
        return [Queue.as_dict(queue, recurse=True) for queue in queues]

    def stats(self) -> dict[str, Any]:
        first, total = self.processes[0], dict[str, int]()
        for record in self._records:
            for name, count in record.get("total", {}).items():
                total[name] = total.get(name, 0) + count
        slots = sum(map(_slots, self.processes))
        return {
            "total": total,
            "pid": first.pid,
            "clock": "0",
            "uptime": round((first.now - first.started_at).total_seconds()),
            "pool": {
                "implementation": "django_nobroker.worker:Worker",
                "max-concurrency": slots,
                "processes": [process.pid for process in self.processes],
                "max-tasks-per-child": "N/A",
                "put-guarded-by-semaphore": False,
                "timeouts": [0, 0],
            },
            "broker": {"transport": "nobroker", "hostname": None},
            "prefetch_count": slots,
            "rusage": {},
        }

    @cached_property
    def _records(self) -> list[dict[str, Any]]:
        return [Records(Kind.WORKER, process.identity).read() for process in self.processes]

    def _serves(self, queue: str) -> bool:
        return any(process.served.serves(queue) for process in self.processes)

    def _leased(self, safe: bool | None) -> list[tuple[bool, dict[str, Any]]]:
        """Return the leased jobs, and whether each is running. The rest were prefetched."""
        found = []
        for process in self.processes:
            jobs = _jobs().filter(state=State.LEASED, leased_by=process.identity)
            for place, job in enumerate(jobs.order_by("leased_at", "-priority", "pk")):
                info = self._info(job, safe)
                if is_running := place < _slots(process):
                    started = job.leased_at and job.leased_at.timestamp()
                    info |= {"time_start": started, "worker_pid": process.pid, "acknowledged": True}
                found.append((is_running, info))
        return found

    def _info(self, job: Job, safe: bool | None) -> dict[str, Any]:
        request = messages.to_context(job, decode=True)
        return {
            "id": request.id,
            "name": request.shadow or job.task,
            "args": request.get("argsrepr") if safe else request.args or [],
            "kwargs": request.get("kwargsrepr") if safe else request.kwargs or {},
            "type": job.task,
            "hostname": self.name,
            "time_start": None,
            "acknowledged": False,
            "delivery_info": request.delivery_info,
            "worker_pid": None,
        }


QUESTIONS = frozenset(name for name in vars(Node) if not name.startswith("_"))


def _slots(process: WorkerProcess) -> int:
    return 1 if is_serial() else process.concurrency
