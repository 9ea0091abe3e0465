"""The shop's forms."""

import uuid
from collections.abc import Iterable, Iterator
from typing import Any

from django import forms
from django.contrib.auth import get_user_model
from django.contrib.auth.forms import UserCreationForm

from .models import Product


class SignUpForm(UserCreationForm):
    email = forms.EmailField(help_text="Your welcome goes here.")

    class Meta(UserCreationForm.Meta):
        model = get_user_model()
        fields = ("username", "email")


class OnceForm(forms.Form):
    """A form that recognizes the second request of a double click."""

    token = forms.UUIDField(initial=uuid.uuid4, required=False, widget=forms.HiddenInput)

    def content(self) -> str:
        """Return a text that differs whenever the user's input does."""
        raise NotImplementedError

    def submission(self, user: Any) -> uuid.UUID:
        """Return a key for a unique column. Going back to change the form gives a new one."""
        token = self.cleaned_data["token"] or uuid.uuid4()
        return uuid.uuid5(token, f"{user.pk}:{self.content()}")


class OrderForm(OnceForm):
    """How many of each product."""

    def __init__(self, products: Iterable[Product], *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.products = {f"product-{product.pk}": product for product in products}
        for name, product in self.products.items():
            self.fields[name] = forms.IntegerField(
                label=product.name,
                min_value=0,
                max_value=99,
                required=False,
                widget=forms.NumberInput(attrs={"placeholder": "0"}),
            )

    def clean(self) -> dict[str, Any]:
        super().clean()
        if self.errors:
            return self.cleaned_data
        if changes := list(self.changes()):
            raise forms.ValidationError([*changes, "Nothing was ordered. Please check your order."])
        if not self.basket():
            raise forms.ValidationError("Choose something first.")
        return self.cleaned_data

    def changes(self) -> Iterator[str]:
        """Say what has happened to the chosen products since the customer loaded the page."""
        chosen = {name for name, value in self.data.items() if value not in ("", "0")}
        if any(name.startswith("product-") for name in chosen - self.products.keys()):
            yield "Something that you chose is no longer sold."
        for product in self.basket():
            shown = self.data.get(f"price-{product.pk}")
            if shown and shown != str(product.price):
                yield f"The price of {product} has changed to € {product.price} / kg."

    def basket(self) -> dict[Product, int]:
        chosen = self.cleaned_data
        return {product: chosen[name] for name, product in self.products.items() if chosen[name]}

    def content(self) -> str:
        return str([(product.pk, quantity) for product, quantity in self.basket().items()])

    def shelf(self) -> list[tuple[Product, forms.BoundField]]:
        """Return each product with its field, for the template."""
        return [(product, self[name]) for name, product in self.products.items()]
