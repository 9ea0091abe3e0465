"""The shop's addresses."""

from django.conf import settings
from django.conf.urls.static import static
from django.contrib import admin
from django.urls import include, path

urlpatterns = [
    path("", include("testproject.shop.urls")),
    path("admin/", admin.site.urls),
    path("jobs/", include("django_nobroker.api.urls")),
    *static(settings.MEDIA_URL, document_root=settings.MEDIA_ROOT),
]
if settings.LLM_URL:
    urlpatterns.append(path("assistant/", include("testproject.shop.assistant.urls")))
