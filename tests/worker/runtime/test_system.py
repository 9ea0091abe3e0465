"""CPU quotas of containers, and the kernel's table of waiting threads."""

import ctypes
import os
import sys
import tempfile
from pathlib import Path
from unittest import mock, skipUnless

from django.test import SimpleTestCase, tag

from django_nobroker.worker.runtime import system


@tag("any-database")
class CpuCountTests(SimpleTestCase):
    def count(self, own, files):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, text in {"own": own, **files}.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        with (
            mock.patch.multiple(system, CGROUPS=root, OWN_CGROUPS=root / "own"),
            mock.patch.object(os, "sched_getaffinity", lambda pid: range(64), create=True),
        ):
            return system.cpu_count()

    def test_cpu_count_without_cgroups_is_the_hosts(self):
        self.assertEqual(self.count("", {}), 64)

    def test_cpu_count_follows_the_cgroup_v2_quota(self):
        for quota, expected in (("max", 64), (10_000, 1), (150_000, 2), (10**9, 64)):
            self.assertEqual(self.count("0::/", {"cpu.max": f"{quota} 100000\n"}), expected)

    def test_cpu_count_follows_the_quota_of_a_parent_cgroup(self):
        files = {"a/cpu.max": "300000 100000", "a/b/cpu.max": "max 100000"}
        self.assertEqual(self.count("0::/a/b", files), 3)

    def test_cpu_count_follows_the_cgroup_v1_quota(self):
        for quota, expected in (("-1", 64), ("200000", 2)):
            files = {
                "cpu,cpuacct/cpu.cfs_quota_us": quota,
                "cpu,cpuacct/cpu.cfs_period_us": "100000",
            }
            self.assertEqual(self.count("3:cpu,cpuacct:/docker/abc", files), expected)


@tag("any-database")
@skipUnless(sys.platform == "linux", "needs Linux")
class ExpectThreadsTests(SimpleTestCase):
    def test_table_gets_a_slot_for_each_thread_unless_the_kernel_has_none(self):
        system.expect_threads(5000)
        # PR_FUTEX_HASH_GET_SLOTS, which fails before Linux 6.17.
        arguments = map(ctypes.c_ulong, (2, 0, 0, 0))
        self.assertIn(ctypes.CDLL(None).prctl(system.PR_FUTEX_HASH, *arguments), (8192, -1))
