INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django_nobroker"]
TASKS = {"default": {"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": []}}
