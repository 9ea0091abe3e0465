"""Tasks of Django's own framework: they run beside the jobs of `jobs`."""

import logging

from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from django.core.mail import send_mail
from django.db.models import F

from django_nobroker import TaskContext, Unique, task

from .models import OrderLine, Product

logger = logging.getLogger(__name__)


@task(priority=2, queue_name="newsletter", takes_context=True, max_attempts=3, retry_on=OSError)
def email_users(context: TaskContext, emails: list[str], subject: str, message: str) -> int:
    """Send one mail to many; return to how many."""
    logger.debug("Attempt %s, task result %s.", context.attempt, context.task_result.id)
    logger.info("Sending %r to %s addresses.", subject, len(emails))
    return send_mail(subject=subject, message=message, from_email=None, recipient_list=emails)


@task(unique=Unique(debounce=10, at_most=60))
def publish_prices() -> None:
    """Write the price list: once for a whole series of edits."""
    lines = [f"{product.name}: {product.price} EUR\n" for product in Product.objects.all()]
    FileSystemStorage(allow_overwrite=True).save("prices.txt", ContentFile("".join(lines).encode()))
    logger.info("Published %s prices.", len(lines))


@task(atomic=True)
def add_to_order(line: int, quantity: int) -> int:
    """Add to what was ordered: exactly once, however often a worker dies over it."""
    lines = OrderLine.objects.filter(pk=line)
    lines.update(quantity=F("quantity") + quantity)
    return lines.get().quantity
