"""The guide to heavy jobs, with stand-ins for ffmpeg and the model."""

from array import array
from pathlib import Path
from subprocess import CompletedProcess
from unittest import mock

from django.conf import settings
from heavy_jobs import tasks
from heavy_jobs.models import Passage

from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story


def ffmpeg(command, **options):
    """Write the source's name twice, with a request to the service in between."""
    source = command[command.index("-i") + 1]
    with open(command[-1], "wb", buffering=0) as file:
        file.write(source.encode())
        service(source)
        file.write(source.encode())
    return CompletedProcess(command, 0)


def encode(texts):
    service(*texts)
    return [array("d", [len(text)]) for text in texts]


class Audio(Story):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch("subprocess.run", ffmpeg))
        # A path that is longer than a key's column.
        self.target = Path(settings.MEDIA_ROOT, "a" * 180 + ".wav")
        tasks.extract_audio.enqueue("old", str(self.target))

    def files(self):
        return {path: path.read_text() for path in self.target.parent.iterdir()}

    def test_job_runs_twice(self):
        with self.each_job_twice():
            self.settle()
        self.assertEqual(self.files(), {self.target: "oldold"})

    def test_second_job_for_the_target_waits(self):
        def start_second_job():
            tasks.extract_audio.enqueue("new", str(self.target))
            self.work()

        service.meanwhile(start_second_job)
        self.work()
        self.assertEqual(self.files(), {self.target: "newnew"})

    def test_program_keeps_dying_halfway(self):
        service.refuse(OSError())
        self.settle(dead=1)
        self.assertEqual((len(service.requests), self.target.exists()), (3, False))


class Embeddings(Story):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(tasks, "load_model"))().encode = encode
        tasks.add_passage("a")
        tasks.add_passage("bb")

    def vectors(self):
        return dict(Passage.objects.values_list("text", "vector"))

    def test_job_runs_twice(self):
        with self.each_job_twice():
            self.settle()
        self.assertEqual(self.vectors(), {"a": [1], "bb": [2]})

    def test_replica_lags(self):
        with self.lagging_replica():
            self.work()
        self.assertEqual(self.vectors(), {"a": [1], "bb": [2]})

    def test_passages_are_deleted_before_and_during_the_call(self):
        tasks.add_passage("ccc")
        Passage.objects.filter(text="ccc").delete()
        service.meanwhile(Passage.objects.filter(text="a").delete)
        self.settle()
        self.assertEqual(self.vectors(), {"bb": [2]})

    def test_newer_text_is_embedded_during_the_call(self):
        def edit():
            passage = Passage.objects.get(text="a")
            passage.text = "newer"
            passage.save()
            tasks.embed.enqueue(str(passage.pk))
            self.work()

        service.meanwhile(edit)
        self.settle()
        self.assertEqual(self.vectors(), {"newer": [5], "bb": [2]})
