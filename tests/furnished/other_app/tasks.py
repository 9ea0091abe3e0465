"""Stands for a module that needs a GPU, and so must be imported only by its own workers."""

from tests.concurrency.programs import scene

scene.mark("broken", "the other app's tasks were imported")
