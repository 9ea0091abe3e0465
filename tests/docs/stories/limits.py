"""The recipe for a 429, against an API that fails in other ways."""

import io
from unittest import mock
from urllib.error import HTTPError

from limits import payments

from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story


def urlopen(url, timeout):
    service(url.rpartition("/")[2])
    return io.BytesIO()


class Payments(Story):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(payments, "urlopen", urlopen))
        payments.sync_payments.enqueue(1)

    def test_lost_answer_is_fetched_again(self):
        service.lose_answer()
        self.settle()
        self.assertEqual(service.ledger, [("1",), ("1",)])

    def test_refused_shop_does_not_pause_the_others(self):
        service.refuse(self.enterContext(HTTPError("", 403, "", {}, io.BytesIO())))
        self.work()
        service.refuse(None)
        payments.sync_payments.enqueue(2)
        self.work()
        self.assertIn(("2",), service.ledger)
