from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0004_budgets_and_passages"),
    ]

    operations = [
        migrations.DeleteModel(name="Budget"),
    ]
