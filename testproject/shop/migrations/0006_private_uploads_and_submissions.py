from django.core.files.storage import default_storage
from django.db import migrations, models

from testproject.shop.imports.models import PrivateStorage


def move_files(apps, schema_editor):
    """Take the stored uploads out of the folder that MEDIA_URL serves."""
    for upload in apps.get_model("shop", "Upload").objects.using(schema_editor.connection.alias):
        name = upload.file.name
        if name and default_storage.exists(name):
            with default_storage.open(name) as file:
                PrivateStorage(allow_overwrite=True).save(name, file)
            default_storage.delete(name)


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0005_delete_budget"),
    ]

    operations = [
        migrations.AddField(
            model_name="order",
            name="submission",
            field=models.UUIDField(editable=False, null=True, unique=True),
        ),
        migrations.AddField(
            model_name="upload",
            name="report",
            field=models.JSONField(default=dict),
        ),
        migrations.AddField(
            model_name="upload",
            name="submission",
            field=models.UUIDField(editable=False, null=True, unique=True),
        ),
        migrations.AlterField(
            model_name="upload",
            name="file",
            field=models.FileField(storage=PrivateStorage(), upload_to="uploads/"),
        ),
        migrations.AlterField(
            model_name="upload",
            name="status",
            field=models.CharField(
                choices=[
                    ("IMPORTING", "Importing"),
                    ("REVIEW", "Review"),
                    ("APPROVED", "Approved"),
                    ("REJECTED", "Rejected"),
                    ("EXPIRED", "Expired"),
                    ("CANCELLED", "Cancelled"),
                    ("REFUSED", "Refused"),
                    ("STOPPED", "Stopped"),
                ],
                default="IMPORTING",
                max_length=10,
            ),
        ),
        migrations.RunPython(move_files, migrations.RunPython.noop),
    ]
