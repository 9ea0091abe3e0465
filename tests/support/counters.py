"""A table in which jobs count their effects."""

from django.contrib.auth.models import User

from testproject.shop.models import Order, OrderLine, Product


def create_counters(number):
    """Yield new rows for handlers to count in, each of them 0."""
    customer = User.objects.create(username="customer")
    product = Product.objects.create(name="a thing", price=1)
    orders = Order.objects.bulk_create([Order(customer=customer) for _ in range(number)])
    for order in Order.objects.all() if orders[0].pk is None else orders:
        yield OrderLine.objects.create(order=order, product=product, quantity=0, price=1)
