"""The shop's own addresses."""

from django.contrib.auth import views as auth
from django.urls import path

from . import views
from .imports import views as imports

urlpatterns = [
    path("", views.catalogue, name="catalogue"),
    path("signup/", views.SignUpView.as_view(), name="signup"),
    path("login/", auth.LoginView.as_view(), name="login"),
    path("logout/", auth.LogoutView.as_view(), name="logout"),
    path("leave/", views.leave, name="leave"),
    path("orders/", views.OrderList.as_view(), name="orders"),
    path("orders/<int:pk>/", views.OrderDetail.as_view(), name="order"),
    path("uploads/", imports.create, name="upload-create"),
    path("uploads/<int:pk>/", imports.detail, name="upload"),
    path("uploads/<int:pk>/file/", imports.download, name="upload-file"),
    path("uploads/<int:pk>/cancel/", imports.cancel, name="upload-cancel"),
    path("uploads/<int:pk>/decide/", imports.decide, name="upload-decide"),
    path("approvals/", imports.approvals, name="approvals"),
]
