"""What a view calls to place an order."""

from django.db import transaction

from .jobs import confirm_order
from .models import Order


@transaction.atomic
def place_order(email: str) -> Order:
    order = Order.objects.create(email=email)
    confirm_order.trigger(order_id=order.pk)
    return order
