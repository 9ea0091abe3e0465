"""URLs for monitoring: `path("nobroker/", include("django_nobroker.urls"))`."""

from __future__ import annotations

from django.urls import path

from . import views

app_name = "nobroker"
urlpatterns = [
    path("metrics", views.metrics, name="metrics"),
    path("health", views.health, name="health"),
    path("health/live", views.live, name="live"),
    path("health/ready", views.ready, name="ready"),
]
