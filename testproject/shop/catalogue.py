"""Getting products into the shop. A picture and the jobs for its thumbnails commit together."""

from collections.abc import Iterable
from decimal import Decimal

from django.core.files import File
from django.db import transaction

from django_nobroker import Batch, Queue

from .models import Product
from .tasks import email_users

SMALL, LARGE = THUMBNAIL_WIDTHS = (96, 360)


@transaction.atomic
def add_product(name: str, price: Decimal, picture: File) -> Product:
    product = Product.objects.create(name=name, price=price, picture=picture)
    enqueue_thumbnails(product)
    return product


def enqueue_thumbnails(product: Product, batch: Batch | None = None) -> None:
    Queue("thumbnails").enqueue_many(
        [{"product": product.pk, "width": width} for width in THUMBNAIL_WIDTHS],
        subject=product,
        batch=batch,
    )


def remake_thumbnails(products: Iterable[Product], notify: str) -> Batch:
    """Make all thumbnails of these products again, and send an email once every one is done."""
    with Batch() as batch:
        for product in products:
            enqueue_thumbnails(product, batch)
        email_users.using(after=batch).enqueue([notify], "Thumbnails", "All thumbnails are ready.")
    return batch
