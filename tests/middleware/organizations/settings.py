from tests.settings import DATABASE, DEFAULT_AUTO_FIELD, SECRET_KEY, TASKS  # noqa: F401

DATABASES = {"default": DATABASE, "replica": {**DATABASE, "NAME": "is_never_opened"}}
INSTALLED_APPS = ["tests.middleware.organizations", "django_nobroker"]
NOTE_MODEL = "organizations.Note"
TENANT_USE_ASGIREF = True
NOBROKER = {
    "MIDDLEWARE": [
        "django_nobroker.middleware.LocaleMiddleware",
        "django_nobroker.middleware.DjangoMultitenantMiddleware",
    ],
}
