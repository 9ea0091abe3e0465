"""Staff users, and the tenant whose admin they see."""

from unittest import mock

from django.contrib.auth.models import Permission, User
from django.db import connection


def staff(*permissions, name="staff"):
    """Return a user of the admin who may do this, and nothing else."""
    user = User.objects.create_user(name, is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    return user


def schema(name):
    """Set the attribute that the database backend of django-tenants sets."""
    return mock.patch.object(connection, "schema_name", name, create=True)
