from django.db import migrations, models

import django_nobroker.db.constraints
import django_nobroker.db.indexes
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0001_initial"),
    ]

    operations = [
        migrations.CreateModel(
            name="DeadLetter",
            fields=[],
            options={
                "verbose_name": "dead letter",
                "verbose_name_plural": "dead letters",
                "proxy": True,
                "default_permissions": (),
                "indexes": [],
                "constraints": [],
            },
            bases=("nobroker.job",),
        ),
        migrations.AlterModelOptions(
            name="job",
            options={
                "default_permissions": ("view",),
                "permissions": (
                    ("retry_job", "Can retry dead and cancelled jobs"),
                    ("discard_job", "Can discard jobs"),
                    ("cancel_job", "Can cancel jobs"),
                    ("edit_job_payload", "Can edit the payload of jobs"),
                    ("unmask_job", "Can see masked payload values"),
                ),
                "verbose_name": "job",
                "verbose_name_plural": "jobs",
            },
        ),
        migrations.AlterModelOptions(
            name="queuecontrol",
            options={
                "default_permissions": ("view",),
                "permissions": (("pause_queue", "Can pause and resume queues"),),
                "verbose_name": "queue",
                "verbose_name_plural": "queues",
            },
        ),
        migrations.AlterModelOptions(
            name="workerprocess",
            options={
                "default_permissions": ("view",),
                "verbose_name": "worker",
                "verbose_name_plural": "workers",
            },
        ),
        migrations.AddIndex(
            model_name="job",
            index=django_nobroker.db.indexes.PartialIndex(
                fields=["finished_at", "id", "queue"],
                instead=[],
                name="nobroker_job_dead",
                where=models.Q(("state", "dead")),
            ),
        ),
        migrations.AddIndex(
            model_name="minute",
            index=models.Index(fields=["minute"], name="nobroker_minute_time"),
        ),
        migrations.RemoveIndex(
            model_name="job",
            name="nobroker_job_subject",
        ),
        migrations.AddIndex(
            model_name="job",
            index=django_nobroker.db.indexes.PartialIndex(
                fields=["subject", "id"],
                name="nobroker_job_subject",
                where=models.Q(("subject__isnull", False)),
            ),
        ),
        migrations.AddConstraint(
            model_name="attempt",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    django_nobroker.db.constraints.ValidTime("started_at"),
                    django_nobroker.db.constraints.ValidTime("ended_at"),
                ),
                name="nobroker_attempt_readable",
            ),
        ),
        migrations.AddConstraint(
            model_name="minute",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    django_nobroker.db.constraints.ValidName("queue"),
                    django_nobroker.db.constraints.ValidTime("minute"),
                    django_nobroker.db.constraints.Between("done", least=0, most=2147483647),
                    django_nobroker.db.constraints.Between("failed", least=0, most=2147483647),
                    django_nobroker.db.constraints.Between("dead", least=0, most=2147483647),
                    models.Q(("wait_seconds__gte", 0), ("wait_seconds__lte", 1000000000000000000)),
                    models.Q(("run_seconds__gte", 0), ("run_seconds__lte", 1000000000000000000)),
                ),
                name="nobroker_minute_readable",
            ),
        ),
        migrations.AddConstraint(
            model_name="queuecontrol",
            constraint=models.CheckConstraint(
                condition=models.Q(django_nobroker.db.constraints.ValidTime("paused_at")),
                name="nobroker_queue_readable",
            ),
        ),
        migrations.AddConstraint(
            model_name="workerprocess",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    django_nobroker.db.constraints.ValidTime("started_at"),
                    django_nobroker.db.constraints.ValidTime("heartbeat_at"),
                    django_nobroker.db.constraints.Between("concurrency", least=0, most=2147483647),
                ),
                name="nobroker_worker_readable",
            ),
        ),
    ]
