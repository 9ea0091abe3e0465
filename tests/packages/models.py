import pghistory
import pgtrigger
import reversion
from django.db import models
from simple_history.models import HistoricalRecords


@reversion.register()
@pghistory.track()
class Invoice(models.Model):
    kind = models.CharField(max_length=20)
    history = HistoricalRecords(user_db_constraint=False)

    class Meta:
        triggers = [pgtrigger.Protect(name="keep", operation=pgtrigger.Delete)]


class Draft(models.Model):
    file = models.FileField()
