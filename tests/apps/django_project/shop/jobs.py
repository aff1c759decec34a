from datetime import date

from tocsin.django import worker

calls = []


@worker.job
def confirm(order_id: int, day: date | None = None) -> None:
    calls.append(order_id)


@worker.job(params=["customer"], concurrency_key="hook-{{param.customer}}", args={"event": "new"})
def hook(customer: int, event: str) -> None: ...
