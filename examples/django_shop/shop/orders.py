"""What a view calls to place an order."""

from django.db import transaction

from tocsin.django import trigger_on_commit

from .jobs import confirm_order
from .models import Order


@transaction.atomic
def place_order(email: str) -> Order:
    order = Order.objects.create(email=email)
    trigger_on_commit(confirm_order, order_id=order.pk)
    return order
