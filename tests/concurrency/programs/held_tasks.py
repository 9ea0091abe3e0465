"""Pauses, throttles and resumes tasks at random, for the chaos tests."""

import time

from django_nobroker import transitions


class TaskHolds:
    def __init__(self, rng, *tasks):
        self.rng, self.tasks = rng, tasks
        self.count = 0

    def cause_one(self):
        time.sleep(self.rng.uniform(0.1, 1.5))
        self.change()

    def change(self):
        task, action = self.rng.choice(self.tasks), self.rng.choice(["pause", "throttle", "resume"])
        if action == "pause":
            transitions.pause_task("default", task, self.rng.choice([None, 1]))
        elif action == "throttle":
            transitions.throttle_task("default", task, self.rng.choice([1, 2, 5]))
        else:
            transitions.resume_task("default", task)
        self.count += 1

    def end(self):
        for task in self.tasks:
            transitions.resume_task("default", task)
