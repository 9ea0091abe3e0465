"""Tasks and a handler that do almost nothing, so that the queue's own work is measured."""

from django_nobroker import task


@task
def confirm(reference: str, customer: int, email: str, total: float, note: str):
    """Succeed."""
    return {"reference": reference, "total": total}


@task(max_attempts=1)
def charge(**order):
    """Fail."""
    fail(order)


def deliver(job):
    """Succeed, unless the job has only one attempt."""
    if job.max_attempts == 1:
        fail(job.payload)


def fail(order):
    """Raise one of three errors, with a message that names the order."""
    error, message = [
        (TimeoutError, "No answer for {reference} after 30 s"),
        (ConnectionError, "503 Service Unavailable for url: https://erp.example/{reference}"),
        (ValueError, "Mailbox {email} is full"),
    ][order["customer"] % 3]
    raise error(message.format(**order))


@task(takes_context=True)
def save(context, method, orders):
    """Call `step()` or `remember()` for each order, and return their number."""
    checkpoint = getattr(context.job, method)
    return len([checkpoint(order["reference"], dict, order) for order in orders])


@task(takes_context=True)
def loop(context, orders):
    """Go through the orders ten at a time, and return their number."""
    with context.job.each(orders, 10, name="orders") as rows:
        rows.state = {"seen": 0}
        for _ in rows:
            rows.state["seen"] += 1
    return rows.state["seen"]


@task(takes_context=True)
def approve(context, **order):
    """Wait for a message."""
    return context.job.receive("approval")
