"""A module that only workers need, and that prints while it is imported."""

import sys

sys.stdout.write("Loading the model\n")


def handle(job):
    pass
