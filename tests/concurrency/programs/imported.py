"""A handler whose module queries the database when it is imported, and says that it was."""

import os

from django.contrib.auth.models import Group

from . import scene

scene.mark("imported", Group.objects.count())


def handle(job):
    Group.objects.create(name=job.id)
    scene.mark("done", os.getpid())
