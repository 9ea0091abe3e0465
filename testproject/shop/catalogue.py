"""Getting products into the shop. A picture and the jobs for its thumbnails commit together."""

import uuid
from decimal import Decimal

from django.core.files import File
from django.db import transaction
from django.db.models import QuerySet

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


@transaction.atomic
def remake_thumbnails(products: QuerySet[Product], notify: str, token: str) -> Batch:
    """Make all thumbnails of these products again, and then email `notify`, unless it is empty.

    A second call with the same token and products returns the batch of the first.
    """
    # With the locks, that call waits until the first has committed.
    locked = list(products.select_for_update().order_by("pk"))
    submission = uuid.uuid5(uuid.NAMESPACE_OID, f"{token}:{[product.pk for product in locked]}")
    if started := Batch.about(f"remake:{submission}"):
        return started[0]
    with Batch(name="Remake thumbnails", subject=f"remake:{submission}") as batch:
        for product in locked:
            enqueue_thumbnails(product, batch)
        if notify:
            email_users.using(after=batch).enqueue(
                [notify], "Thumbnails", "All thumbnails are ready."
            )
    return batch
