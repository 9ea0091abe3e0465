"""Refuses to migrate back to tables that could not hold the unfinished jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.core.management import CommandError

from ..models import UNFINISHED


def refuse_stranding(
    *, using: str, apps: Any = None, plan: Sequence[tuple[Any, bool]] | None = None, **kwargs: Any
) -> None:
    """Receive `pre_migrate`. Without their tickets jobs never start; without steps they repeat."""
    undone = {step.name for step, is_back in plan or () if is_back and step.app_label == "nobroker"}
    # Reversing all migrations deletes the jobs too, which is how the app is uninstalled.
    if "0001_initial" in undone:
        return
    for migration, what, lookup in (
        ("0011_gates", "gates", {"gated": True}),
        ("0012_steps", "checkpoints", {"steps__isnull": False}),
    ):
        if migration not in undone:
            continue
        jobs = apps.get_model("nobroker", "Job").objects.using(using)
        unfinished = jobs.filter(state__in=UNFINISHED, **lookup)
        if job := unfinished.values_list("pk", "queue").first():
            raise CommandError(
                f"Reversing nobroker.{migration} would delete the {what} of unfinished jobs, such "
                f"as job {job[0]} in queue {job[1]}. Let them finish or cancel them first. To go "
                "back to the previous release, leave the migrations applied."
            )
