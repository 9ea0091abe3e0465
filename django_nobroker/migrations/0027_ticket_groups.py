from django.db import migrations, models

import django_nobroker.db.indexes
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0026_queue_paused_until")]

    operations = [
        migrations.AddIndex(
            model_name="ticket",
            index=django_nobroker.db.indexes.PartialIndex(
                fields=["rank", "kind", "queue", "check_at", "id"],
                name="nobroker_ticket_group",
                where=models.Q(("check_at__isnull", False), ("slots__gte", 0)),
            ),
        ),
    ]
