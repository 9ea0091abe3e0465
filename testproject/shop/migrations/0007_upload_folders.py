from django.db import migrations, models

from testproject.shop.imports.models import PrivateStorage, upload_path


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0006_private_uploads_and_submissions"),
    ]

    operations = [
        migrations.AlterField(
            model_name="upload",
            name="file",
            field=models.FileField(max_length=255, storage=PrivateStorage(), upload_to=upload_path),
        ),
    ]
