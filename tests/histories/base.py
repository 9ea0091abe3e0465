from django.test import TransactionTestCase, override_settings

from tests.support import citus
from tests.support.work import Quiet

from .clock import Clock
from .project import SETTINGS


@override_settings(NOBROKER=SETTINGS)
class HistoryTestCase(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        if citus.WORKERS:
            self.skipTest("The simulated clock doesn't reach the other nodes.")
        self.clock = self.enterContext(Clock().installed())
