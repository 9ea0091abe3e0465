from django.contrib import admin
from django.urls import include, path

urlpatterns = [path("jobs/", include("django_nobroker.api.urls")), path("admin/", admin.site.urls)]
