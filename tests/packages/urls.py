from django.contrib import admin
from django.http import HttpResponse
from django.urls import include, path

from . import tasks


def order(request):
    for task in tasks.ALL:
        task.enqueue()
    return HttpResponse()


urlpatterns = [
    path("order/", order),
    path("admin/", admin.site.urls),
    path("silk/", include("silk.urls", namespace="silk")),
]
