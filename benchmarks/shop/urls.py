"""The admin, the HTTP API and the monitoring URLs."""

from django.urls import include, path

from benchmarks.harness import admin_urls

urlpatterns = [
    *admin_urls.urlpatterns,
    path("api/", include("django_nobroker.api.urls")),
    path("nobroker/", include("django_nobroker.urls")),
]
