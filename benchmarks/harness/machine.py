"""What the figures were measured on: the machine, and the versions of all that took part."""

import importlib.metadata
import os
import platform
from datetime import UTC, datetime
from pathlib import Path

from . import servers

# What a contestant cannot be without, and whose version counts.
BESIDE = ("Django", "psycopg", "mysqlclient", "redis", "uvloop", "asyncpg")


def describe(kinds, packages):
    """Return the machine, the day, and the versions of these servers and packages."""
    kinds = [kind for kind in servers.KINDS if kind in kinds]
    packages = sorted({*packages, *BESIDE}, key=str.lower)
    return {
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "machine": f"{_processor()}, {os.cpu_count()} cores, {_memory():.0f} GiB",
        "system": f"{platform.system()} {platform.release()}",
        "python": platform.python_version(),
        "servers": {kind: servers.version(kind) for kind in kinds},
        "server_settings": {kind: settings(kind) for kind in kinds if settings(kind)},
        "packages": {name: importlib.metadata.version(name) for name in packages},
    }


def settings(kind):
    """Return what of a server's settings decides how much a commit costs."""
    if kind == servers.POSTGRESQL:
        names = ("fsync", "synchronous_commit", "shared_buffers", "max_connections")
        return {name: servers.ask(kind, f"SHOW {name}") for name in names}
    if kind == servers.MYSQL:
        names = ("innodb_flush_log_at_trx_commit", "innodb_buffer_pool_size", "log_bin")
        return {name: str(servers.ask(kind, f"SELECT @@{name}")) for name in names}
    return {}


def _processor():
    try:
        text = Path("/proc/cpuinfo").read_text()
    except OSError:
        return platform.machine()
    names = [line.partition(":")[2].strip() for line in text.splitlines() if "model name" in line]
    return names[0] if names else platform.machine()


def _memory():
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
