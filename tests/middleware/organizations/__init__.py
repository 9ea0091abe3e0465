"""A project with django-multitenant, whose cases run in a process of their own."""
