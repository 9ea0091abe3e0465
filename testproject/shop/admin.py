"""The shop's side of the Django admin. A new picture gets new thumbnails."""

import uuid

from django import forms
from django.contrib import admin
from django.contrib.admin.helpers import ActionForm
from django.contrib.auth.admin import UserAdmin
from django.contrib.auth.models import User
from django.db.models import QuerySet
from django.forms import ModelForm
from django.http import HttpRequest

from django_nobroker.admin import RelatedJobsMixin

from .accounts import delete_account
from .catalogue import enqueue_thumbnails, remake_thumbnails
from .models import Order, OrderLine, Product
from .tasks import publish_prices


class OnceActionForm(ActionForm):
    """Has a new token on each page, by which an action recognizes a double click."""

    token = forms.UUIDField(label="", initial=uuid.uuid4, required=False, widget=forms.HiddenInput)


@admin.register(Product)
class ProductAdmin(admin.ModelAdmin):
    list_display = ("name", "price", "picture")
    list_editable = ("price",)
    search_fields = ("name",)
    actions = ("remake",)
    action_form = OnceActionForm

    def save_model(self, request: HttpRequest, obj: Product, form: ModelForm, change: bool) -> None:
        super().save_model(request, obj, form, change)
        if "picture" in form.changed_data:
            enqueue_thumbnails(obj)
        if "price" in form.changed_data:
            publish_prices.enqueue()

    @admin.action(description="Remake the thumbnails of selected products", permissions=["change"])
    def remake(self, request: HttpRequest, products: QuerySet[Product]) -> None:
        token = request.POST.get("token") or str(uuid.uuid4())
        batch = remake_thumbnails(products, notify=request.user.email, token=token)
        if request.user.email:
            notice = "You'll get an email when it's done."
        else:
            notice = "You'll get no email, because your account has no address."
        self.message_user(request, f"Started batch {batch.id}. {notice}")


class OrderLineInline(admin.TabularInline):
    model = OrderLine
    extra = 0


@admin.register(Order)
class OrderAdmin(RelatedJobsMixin, admin.ModelAdmin):
    list_display = ("__str__", "customer", "placed_at", "announced_at")
    list_filter = ("announced_at",)
    date_hierarchy = "placed_at"
    inlines = (OrderLineInline,)


admin.site.unregister(User)


@admin.register(User)
class CustomerAdmin(UserAdmin):
    """Deletes users as “Delete my account” does, with their files and their jobs."""

    def delete_model(self, request: HttpRequest, obj: User) -> None:
        delete_account(obj)

    def delete_queryset(self, request: HttpRequest, queryset: QuerySet[User]) -> None:
        for user in queryset:
            delete_account(user)
