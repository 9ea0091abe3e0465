from django.db import migrations

import django_nobroker.fields


class Migration(migrations.Migration):
    dependencies = [
        ("nobroker", "0012_steps"),
    ]

    operations = [
        migrations.AddField(
            model_name="step",
            name="saved_at",
            field=django_nobroker.fields.UncheckedTimeField(blank=True, null=True),
        ),
    ]
