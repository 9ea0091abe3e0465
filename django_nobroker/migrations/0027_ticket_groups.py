from django.db import models

import django_nobroker.db.indexes
from django_nobroker.sql.migrating import AddIndexOnline, RepeatableMigration


class Migration(RepeatableMigration):
    atomic = False

    dependencies = [("nobroker", "0026_queue_paused_until")]

    operations = [
        AddIndexOnline(
            model_name="ticket",
            index=django_nobroker.db.indexes.PartialIndex(
                fields=["rank", "kind", "queue", "check_at", "id"],
                name="nobroker_ticket_group",
                where=models.Q(("check_at__isnull", False), ("slots__gte", 0)),
            ),
        ),
    ]
