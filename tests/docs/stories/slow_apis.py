"""The guide to slow APIs. The ledger has each call that was paid for."""

from contextlib import aclosing
from itertools import count
from unittest import mock

from asgiref.sync import sync_to_async
from openai.types.chat import ChatCompletion, ChatCompletionChunk
from slow_apis import tasks
from slow_apis.answers import start_answer
from slow_apis.models import Answer

from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story


class ModelStory(Story):
    def setUp(self):
        super().setUp()
        self.choice = {"finish_reason": "stop", "message": {"content": "Yes."}}
        # The words that were streamed, and what happens before the second one.
        self.words = []
        self.interruption = lambda: None
        self.enterContext(mock.patch.object(tasks.client.chat.completions, "create", self.create))
        # Each word is saved.
        self.enterContext(mock.patch.object(tasks, "time", monotonic=count(1).__next__))

    async def create(self, messages, stream=False, **options):
        service(messages[0]["content"])
        return (
            aclosing(self.chunks()) if stream else ChatCompletion.construct(choices=[self.choice])
        )

    async def chunks(self):
        for word in "abcd":
            if word == "b":
                await sync_to_async(self.interruption)()
            self.words.append(word)
            yield ChatCompletionChunk.construct(choices=[{"delta": {"content": word}}])


class Calls(ModelStory):
    def test_job_runs_twice(self):
        tasks.summarize_in_french.enqueue("Text")
        tasks.translate.enqueue(1, "Text")
        tasks.chat.enqueue("Why?")
        with self.each_job_twice():
            self.settle()
        self.assertEqual(len(service.ledger), 2 + 3 + 1)

    def test_only_the_lost_answer_is_paid_again(self):
        tasks.translate.enqueue(1, "Text")
        service.lose_answer()
        self.settle()
        self.assertEqual((len(service.ledger), len(set(service.ledger))), (4, 3))

    def test_refusal_is_paid_once(self):
        choices = [
            {"finish_reason": "content_filter", "message": {"content": None}},
            {"finish_reason": "length", "message": {"content": ""}},
            {"finish_reason": "stop", "message": {"content": None, "refusal": "No."}},
        ]
        for number, choice in enumerate(choices, 1):
            self.choice = choice
            tasks.summarize_in_french.enqueue("Text")
            self.settle(dead=number)
            self.assertEqual(len(service.ledger), number, choice)


class Streaming(ModelStory):
    def setUp(self):
        super().setUp()
        start_answer(Answer.objects.create(question="Why?"))

    def assert_written(self, *, paid=1):
        self.assertEqual((Answer.objects.get().text, len(service.ledger)), ("abcd", paid))

    def test_job_runs_twice(self):
        with self.each_job_twice():
            self.settle()
        self.assert_written()

    def test_broken_stream_starts_again(self):
        self.interruption = mock.Mock(side_effect=[ConnectionError, None])
        self.settle()
        self.assert_written(paid=2)

    def test_replica_lags(self):
        with self.lagging_replica():
            self.work()
        self.assert_written()

    def test_answer_is_deleted_first(self):
        Answer.objects.all().delete()
        self.settle()
        self.assertEqual(service.requests, [])

    def test_answer_is_deleted_while_it_is_written(self):
        self.interruption = Answer.objects.all().delete
        self.settle()
        self.assertEqual((self.words, Answer.objects.count()), (["a", "b"], 0))
