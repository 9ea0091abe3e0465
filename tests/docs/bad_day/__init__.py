"""Plays a bad day against a recipe that is cut from its page.

Write the stories in a module whose name doesn't begin with "test". They run inside a project that
has the page's code, all in one process, so they can import that code:

    # tests/docs/stories/receipts.py
    class Receipts(Story):
        def test_answer_is_lost(self):
            service.lose_answer()
            send_receipt.enqueue(self.user("ann").pk)
            self.settle()
            self.assertEqual(service.ledger, [("ann",)])

    # tests/docs/test_receipts.py
    class ReceiptTests(BadDayTestCase):
        def test_bad_day(self):
            files = {"shop.mailer": "from tests.docs.bad_day.service import service as send"}
            self.play("receipts", "tests.docs.stories.receipts.Receipts", files=files)

The events:

- A job runs twice: `with self.each_job_twice():`. An answer is lost: `service.lose_answer()`.
- A replica lags: `with self.lagging_replica():`. A row commits late: create it after the job has
  run, with an earlier `pk` and time.
- A row changes: between `self.work()` and `self.settle()`, or in `service.meanwhile(function)`.
  To cancel the running job there, or take its lease, use `stories/elsewhere.py`.
- The project always has a custom user model with UUID keys. Add `UUID_KEY` to a model of yours.
- Two tenants have the same IDs: `play(tenants=True)`, and `for name in self.tenants():`.
- The service refuses for good: `service.refuse(error)`.

`site` runs in the suite, and `story` inside the project. Both can import `service`.
"""
