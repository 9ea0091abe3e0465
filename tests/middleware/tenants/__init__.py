"""A project with django-tenants, whose cases run in a process of their own."""
