"""A payment service. Its ledger is what customers have really paid, whatever the site believes."""

from datetime import timedelta

from django.utils import timezone

KEYS_LAST = timedelta(hours=36)
# The customer, the reference and the day of each payment.
ledger = []
# The days on which cards are declined, and those on which the answer to a payment is lost.
declined = set()
lost = set()
# For each idempotency key: when it was first used, for whom, and whether that payment succeeded.
keys = {}


def reset():
    for record in (ledger, declined, lost, keys):
        record.clear()


def paid(customer):
    return [day for payer, _, day in ledger if payer == customer]


def is_paid(sub, reference):
    return any(entry[:2] == (sub.customer, reference) for entry in ledger)


def charge(sub, reference, idempotency_key):
    """Take a payment. A key that is used again repeats its first answer, until it expires."""
    now = timezone.now()
    day = f"{now:%m-%d}"
    if idempotency_key not in keys or now - keys[idempotency_key][0] >= KEYS_LAST:
        keys[idempotency_key] = now, sub.customer, day not in declined
        if day not in declined:
            ledger.append((sub.customer, reference, day))
            if day in lost:
                raise TimeoutError("The answer was lost.")
    _, customer, has_succeeded = keys[idempotency_key]
    if customer != sub.customer:
        raise ValueError("The key was used for another request.")
    if not has_succeeded:
        raise ValueError("The card was declined.")
