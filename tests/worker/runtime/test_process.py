"""Stop signals and the heartbeat file, on a clock that the test moves."""

import os
import signal
import tempfile
from pathlib import Path
from unittest import mock

from django.test import SimpleTestCase, tag

from django_nobroker.worker.runtime import heartbeat_file, process
from django_nobroker.worker.runtime.heartbeat_file import HeartbeatFile


@tag("any-database")
class StopSignalTests(SimpleTestCase):
    def test_signals_within_a_second_of_the_first_count_as_one(self):
        requests = []
        with process.running(lambda at_once: requests.append(at_once), handle_signals=True):
            for now in (100.0, 100.05, 100.9, 101.1):
                with mock.patch.object(process, "monotonic", return_value=now):
                    signal.raise_signal(signal.SIGTERM)
        self.assertEqual(requests, [False, False, False, True])


@tag("any-database")
@mock.patch.object(heartbeat_file, "INTERVAL", 0.0)
class HeartbeatFileTests(SimpleTestCase):
    def setUp(self):
        self.path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "run" / "alive"

    def test_failure_is_logged_once_and_touching_resumes(self):
        heartbeat = HeartbeatFile(self.path)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            heartbeat.beat()
            heartbeat.beat()
        self.path.parent.mkdir()
        heartbeat.beat()
        self.assertEqual((len(logs.records), self.path.exists()), (1, True))

    def test_content_of_an_existing_file_is_kept(self):
        self.path.parent.mkdir()
        self.path.write_text("kept")
        os.utime(self.path, (0, 0))
        HeartbeatFile(self.path).beat()
        self.assertEqual(self.path.read_text(), "kept")
        self.assertGreater(self.path.stat().st_mtime, 0)
