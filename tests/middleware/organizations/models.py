from django.db import models
from django_multitenant.models import TenantManager, TenantModel


class ActiveManager(TenantManager):
    def get_queryset(self):
        return super().get_queryset().filter(is_active=True)


class Organization(TenantModel):
    tenant_id = "id"
    is_active = models.BooleanField(default=True)

    objects = ActiveManager()


# Neither of the next two is a second model of tenants.
class Partner(Organization):
    class Meta:
        proxy = True


class Profile(TenantModel):
    tenant_id = "organization_id"
    organization = models.OneToOneField(Organization, models.DO_NOTHING, primary_key=True)


class Note(TenantModel):
    tenant_id = "organization_id"
    organization = models.ForeignKey(Organization, models.DO_NOTHING, db_constraint=False)
    text = models.TextField()
