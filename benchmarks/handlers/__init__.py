"""Jobs that use the ORM, on django-nobroker and its peers."""
