"""Jobs with listed parts that a child process can import."""

import os
from datetime import date

from tocsin import Worker

OPTIONS = {"executor": "process", "args": {"day": "2027-03-09"}}
plain_worker = Worker(app="shop")
async_worker = Worker(app="shop")


def own_process(day):
    yield f"{day.day}-{os.getpid()}"


async def own_process_async(day):
    yield f"{day.day}-{os.getpid()}"


@plain_worker.job("bill", parts=own_process, **OPTIONS)
def after_plain(day: date): ...


@async_worker.job("bill", parts=own_process_async, **OPTIONS)
def after_async(day: date): ...
