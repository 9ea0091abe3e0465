"""Where the databases are, and fresh ones to measure in.

Addresses are read from the variables that the tests read: POSTGRES_HOST, _PORT, _USER, _PASSWORD
and MYSQL_HOST, _PORT, _USER, _PASSWORD. REDIS_HOST, REDIS_PORT and REDIS_DB name the Redis
database, which has to be empty. On the server at RABBITMQ_HOST, _PORT, _USER, _PASSWORD, each run
uses a queue of its own. NOBROKER_BENCHMARK_DIR is where SQLite files are made, instead of
benchmarks/var; a directory in memory would measure something else. NOBROKER_BENCHMARK_PREFIX begins
the names of databases.
"""

import contextlib
import os
import secrets
import shutil
import socket
import sqlite3
import sys
import tempfile
from pathlib import Path
from urllib.parse import quote

env = os.environ.get

KINDS = ("postgresql", "mysql", "sqlite", "redis", "rabbitmq")
POSTGRESQL, MYSQL, SQLITE, REDIS, RABBITMQ = KINDS
BROKERS = (REDIS, RABBITMQ)


def django_settings(kind, name):
    """Return the entry of DATABASES for a database, with what its users are advised to set."""
    if kind == SQLITE:
        return {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": name,
            "OPTIONS": {
                "transaction_mode": "IMMEDIATE",
                "timeout": 30,
                "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL;",
            },
        }
    prefix, port, user = {
        POSTGRESQL: ("POSTGRES", "5432", "postgres"),
        MYSQL: ("MYSQL", "3306", "root"),
    }[kind]
    return {
        "ENGINE": f"django.db.backends.{kind}",
        "NAME": name,
        "HOST": env(f"{prefix}_HOST", "127.0.0.1"),
        "PORT": env(f"{prefix}_PORT", port),
        "USER": env(f"{prefix}_USER", user),
        "PASSWORD": env(f"{prefix}_PASSWORD", ""),
        "CONN_MAX_AGE": None,
        "OPTIONS": {"charset": "utf8mb4"} if kind == MYSQL else {},
    }


def postgresql_parameters(name):
    """Return how to connect to a PostgreSQL database, in the words of libpq."""
    known = django_settings(POSTGRESQL, name)
    return {
        "host": known["HOST"],
        "port": known["PORT"],
        "user": known["USER"],
        "password": known["PASSWORD"],
        "dbname": name,
    }


def redis_url():
    """Return the address of the Redis database."""
    host, port = env("REDIS_HOST", "127.0.0.1"), env("REDIS_PORT", "6379")
    return f"redis://{host}:{port}/{env('REDIS_DB', '15')}"


def rabbitmq_url():
    """Return the address of RabbitMQ."""
    host, port = _rabbitmq_address()
    user = quote(env("RABBITMQ_USER", "guest"), safe="")
    password = quote(env("RABBITMQ_PASSWORD", "guest"), safe="")
    return f"amqp://{user}:{password}@{host}:{port}//"


def rabbitmq():
    """Return a connection to RabbitMQ."""
    import kombu

    return kombu.Connection(rabbitmq_url())


def _rabbitmq_address():
    return env("RABBITMQ_HOST", "127.0.0.1"), env("RABBITMQ_PORT", "5672")


def broker_variables(kind, name):
    """Return the variables that tell a worker which server and queue hold its jobs."""
    return {"BENCHMARK_BROKER": kind, "BENCHMARK_QUEUE": name}


def available(kinds):
    """Return these kinds of servers, without RabbitMQ if it isn't running. It is optional."""
    kinds = set(kinds)
    if RABBITMQ in kinds:
        host, port = _rabbitmq_address()
        try:
            socket.create_connection((host, port), timeout=5).close()
        except OSError:
            kinds.remove(RABBITMQ)
            print(
                f"Skipping RabbitMQ, which doesn't answer at {host}:{port}. To start it, run: "
                "docker compose up --wait rabbitmq",
                file=sys.stderr,
            )
    return kinds


@contextlib.contextmanager
def fresh(kind):
    """Make an empty database or queue; yield its name, and remove it at the end."""
    make, drop = {
        POSTGRESQL: (_create, _drop),
        MYSQL: (_create, _drop),
        SQLITE: (_make_file, _remove_file),
        REDIS: (_require_empty, _empty),
        # Celery declares the queue and its exchange.
        RABBITMQ: (_new_name, _delete_queue),
    }[kind]
    name = make(kind)
    try:
        yield name
    finally:
        drop(kind, name)


def analyze(kind, name, tables=()):
    """Bring the planner's statistics up to date: no contestant is to suffer from a new table.

    Naming the `tables` saves time on PostgreSQL, which then skips its catalogs.
    """
    if kind == POSTGRESQL:
        with _connected(kind, name) as connection:
            connection.execute(f"VACUUM (ANALYZE) {', '.join(tables)}")
    elif kind == MYSQL:
        with _connected(kind, name) as connection, connection.cursor() as cursor:
            cursor.execute("SHOW TABLES")
            names = ", ".join(f"`{table}`" for (table,) in cursor.fetchall())
            cursor.execute(f"ANALYZE TABLE {names}")


def version(kind):
    """Return the name and the version of a server, as it says them itself."""
    if kind == SQLITE:
        return f"SQLite {sqlite3.sqlite_version}"
    if kind == REDIS:
        return f"Redis {_redis().info('server')['redis_version']}"
    if kind == RABBITMQ:
        with rabbitmq() as broker:
            return f"RabbitMQ {broker.connection.server_properties['version']}"
    if kind == POSTGRESQL:
        return f"PostgreSQL {ask(kind, 'SHOW server_version').split()[0]}"
    full = ask(kind, "SELECT VERSION()")
    return f"{'MariaDB' if 'MariaDB' in full else 'MySQL'} {full.split('-')[0]}"


def process_id(kind):
    """Return the ID of the main process of a local PostgreSQL or Redis."""
    if kind == REDIS:
        return _redis().info("server")["process_id"]
    with _connected(kind) as connection:
        session = Path(f"/proc/{connection.info.backend_pid}/stat").read_text()
    return int(session.rpartition(")")[2].split()[1])


def ask(kind, query, name=None):
    """Return the one value that a query finds."""
    with _connected(kind, name) as connection, connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


@contextlib.contextmanager
def _connected(kind, name=None):
    """Connect to a database, or to the one from which others are made."""
    if kind == POSTGRESQL:
        import psycopg

        made = psycopg.connect(**postgresql_parameters(name or "postgres"), autocommit=True)
    else:
        import MySQLdb

        known = django_settings(MYSQL, name or "information_schema")
        made = MySQLdb.connect(
            host=known["HOST"],
            port=int(known["PORT"]),
            user=known["USER"],
            password=known["PASSWORD"],
            database=known["NAME"],
            autocommit=True,
        )
    with contextlib.closing(made):
        yield made


def _new_name(kind):
    return f"{env('NOBROKER_BENCHMARK_PREFIX', 'nobroker_benchmark')}_{secrets.token_hex(4)}"


def _create(kind):
    name = _new_name(kind)
    charset = " CHARACTER SET utf8mb4" if kind == MYSQL else ""
    with _connected(kind) as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {name}{charset}")
    return name


def _drop(kind, name):
    force = " WITH (FORCE)" if kind == POSTGRESQL else ""
    with _connected(kind) as connection, connection.cursor() as cursor:
        cursor.execute(f"DROP DATABASE IF EXISTS {name}{force}")


def _delete_queue(kind, name):
    with rabbitmq() as broker:
        broker.default_channel.queue_delete(name)
        broker.default_channel.exchange_delete(name)


def _make_file(kind):
    parent = Path(env("NOBROKER_BENCHMARK_DIR") or Path(__file__).resolve().parents[1] / "var")
    parent.mkdir(parents=True, exist_ok=True)
    return str(Path(tempfile.mkdtemp(dir=parent)) / "benchmark.sqlite3")


def _remove_file(kind, name):
    shutil.rmtree(Path(name).parent, ignore_errors=True)


def _require_empty(kind):
    if found := _redis().dbsize():
        raise RuntimeError(
            f"{redis_url()} holds {found} keys. Name an empty database in REDIS_DB: "
            "it is cleared after each contestant."
        )
    return redis_url()


def _empty(kind, name):
    _redis().flushdb()


def _redis():
    import redis

    return redis.Redis.from_url(redis_url())
