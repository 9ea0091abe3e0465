"""The process in its operating system: CPUs, threads, memory, subprocesses and sockets."""

from __future__ import annotations

import ctypes
import math
import os
import signal
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from glob import glob
from pathlib import Path

MEBIBYTE = 2**20
CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
# From <linux/prctl.h>.
PR_FUTEX_HASH = 78
PR_FUTEX_HASH_SET_SLOTS = 1


def cpu_count() -> int:
    """Return the number of CPUs that this process may use, within its affinity and CPU quota."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return min([cores or 1, *_cpu_quotas()])


def _cpu_quotas() -> Iterator[int]:
    """Yield the quota of each cgroup (v2 or v1) that contains this process, rounded up."""
    for line in _read(OWN_CGROUPS).splitlines():
        _, controllers, name = line.split(":", 2)
        own = Path(name.lstrip("/"))
        for group in (own, *own.parents):
            files = ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")
            match " ".join(_read(CGROUPS / controllers / group / file) for file in files).split():
                case [quota, period] if quota.isdecimal():
                    yield math.ceil(int(quota) / int(period))


def expect_threads(count: int) -> None:
    """Size the kernel's table of this process's waiting threads, where that is possible.

    Linux 6.17 sizes it by the CPUs, so each wake-up among thousands of threads walks a long list.
    Older kernels refuse the call.
    """
    if sys.platform == "linux":
        arguments = map(ctypes.c_ulong, (PR_FUTEX_HASH_SET_SLOTS, 2 ** count.bit_length(), 0, 0))
        with suppress(OSError, AttributeError):
            ctypes.CDLL(None).prctl(PR_FUTEX_HASH, *arguments)


def thread_names() -> dict[int, str]:
    """Return the names of this process's threads by native ID, also of those in C. Linux only."""
    names = {}
    for path in map(Path, glob("/proc/self/task/*/comm")):
        # It is empty if the thread has just ended.
        if name := _read(path).strip():
            names[int(path.parent.name)] = name
    return names


def resident_bytes() -> int:
    """Return the memory in use, or its peak where only that is known; 0 on Windows."""
    try:
        import resource
    except ImportError:
        return 0
    if pages := _read("/proc/self/statm").split():
        return int(pages[1]) * resource.getpagesize()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def children(pid: int | str = "self", thread: int | str = "*") -> set[int]:
    """Return the live children of a process, or of one of its native threads. Linux only."""
    if pid == "self" and not _has_children():
        return set()
    path = f"/proc/{pid}/task/{thread}/children"
    files = glob(path) if thread == "*" else [path]
    return set(filter(is_alive, (int(child) for file in files for child in _read(file).split())))


def _has_children() -> bool:
    # Much faster than reading /proc. WNOWAIT leaves the exit status for its owner.
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except (ChildProcessError, AttributeError):
        return False
    return True


def is_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie. Linux only."""
    return _read(f"/proc/{pid}/stat").rpartition(") ")[2][:1] not in ("", "Z")


def trees(pids: Iterable[int]) -> list[int]:
    """Return processes and all their descendants."""
    return [one for pid in pids for one in (pid, *trees(children(pid)))]


def multiprocessing_children(*, daemons: bool = True) -> set[int]:
    """Return the descendants that `multiprocessing` has started. Linux only.

    A Pool's processes are daemons. It can never shut down once one was killed that held its lock.
    """
    module = sys.modules.get("multiprocessing")
    started = module.active_children() if module else []
    pids = {one.pid for one in started if daemons or not one.daemon}
    # In a fork, the list also has those of the parent.
    return pids and pids.intersection(trees(children()))


def kill_trees(pids: Iterable[int]) -> None:
    """Kill those of the processes that still exist, and all their descendants."""
    for pid in _freeze_trees(pids):
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def _freeze_trees(pids: Iterable[int]) -> list[int]:
    """Stop processes and all their descendants, so that they cannot start more; return them."""
    frozen = []
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal.SIGSTOP)
            frozen += [pid, *_freeze_trees(children(pid))]
    return frozen


def sockets() -> list[int]:
    """Return the file descriptors of this process's sockets, except for the standard streams."""
    found = []
    for path in glob("/dev/fd/*"):
        number = int(os.path.basename(path))
        with suppress(OSError):
            if number > 2 and stat.S_ISSOCK(os.fstat(number).st_mode):
                found.append(number)
    return found


def is_caught(number: int) -> bool:
    """Return whether a signal has a handler, even one that was installed in C. Linux only."""
    mask = _read("/proc/self/status").partition("SigCgt:")[2].split()[:1]
    return bool(mask) and bool(int(mask[0], 16) >> (number - 1) & 1)


def original_environment() -> dict[str, str]:
    """Return the environment variables that this process was started with. Linux only."""
    entries = (entry.partition("=") for entry in _read("/proc/self/environ").split("\0"))
    return {name: value for name, equals, value in entries if name and equals}


def _read(path: str | Path) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:
        return ""


def flush_output() -> None:
    """Flush standard output and error. If the reader of one is gone, discard it from now on."""
    for stream in (sys.stdout, sys.stderr):
        # A job may have closed or replaced it.
        with suppress(OSError, ValueError, AttributeError):
            try:
                stream.flush()
            except BrokenPipeError:
                with open(os.devnull, "wb") as nowhere:
                    os.dup2(nowhere.fileno(), stream.fileno())
