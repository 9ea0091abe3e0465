from django.urls import path

from . import views

urlpatterns = [
    path("", views.create, name="answer-create"),
    path("<uuid:pk>/", views.detail, name="answer"),
    path("<uuid:pk>/poll/", views.poll, name="answer-poll"),
    path("<uuid:pk>/stop/", views.stop, name="answer-stop"),
    path("<uuid:pk>/translate/", views.translate, name="answer-translate"),
]
