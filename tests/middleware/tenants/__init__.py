"""A django-tenants project that uses the middleware printed in the guide."""
