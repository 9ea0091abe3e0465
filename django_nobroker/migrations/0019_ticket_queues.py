from django.db import migrations, models

import django_nobroker.db.fields
import django_nobroker.db.indexes
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0018_autovacuum")]

    operations = [
        migrations.AddField(
            model_name="ticket",
            name="held_for",
            field=django_nobroker.db.fields.RawTextField(blank=True, null=True),
        ),
        migrations.AddField(
            model_name="ticket",
            name="queue",
            field=django_nobroker.db.fields.KeyField(
                blank=True, db_default="", default="", max_length=128
            ),
        ),
        migrations.AddIndex(
            model_name="ticket",
            index=django_nobroker.db.indexes.PartialIndex(
                fields=["gate", "queue", "rank", "reached_at", "job"],
                instead=["gate", "state", "queue", "rank", "reached_at", "job"],
                name="nobroker_ticket_queue",
                where=models.Q(("state", "waiting")),
            ),
        ),
        migrations.AddIndex(
            model_name="ticket",
            index=django_nobroker.db.indexes.PartialIndex(
                fields=["queue"],
                instead=["state", "queue"],
                name="nobroker_ticket_holder",
                where=models.Q(("queue__gt", ""), ("state", "holding")),
            ),
        ),
    ]
