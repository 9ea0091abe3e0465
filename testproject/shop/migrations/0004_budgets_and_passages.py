from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0003_assistant"),
    ]

    operations = [
        migrations.CreateModel(
            name="Passage",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("text", models.TextField()),
                ("vector", models.JSONField(default=list)),
            ],
        ),
        migrations.AddField(
            model_name="budget",
            name="key",
            field=models.CharField(default="all", max_length=100, unique=True),
        ),
    ]
