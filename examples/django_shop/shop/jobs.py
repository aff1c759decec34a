"""The shop's jobs. The worker and the sync command import each app's `jobs` module."""

from tocsin.django import worker

from .models import Order


@worker.job(every="10s")
def count_orders() -> int:
    return Order.objects.count()


@worker.job(cron="0 7 * * *", tz="Europe/Berlin")
async def count_unconfirmed() -> int:
    return await Order.objects.filter(confirmed=False).acount()


@worker.job
def confirm_order(order_id: int) -> str:
    order = Order.objects.get(pk=order_id)
    order.confirmed = True
    order.save()
    return f"confirmed to {order.email}"
