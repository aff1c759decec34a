"""The Python workers of the soak: `python soak_worker.py KIND CLUSTER_FILE POSTGRES_FOLDER`.

Every handler holds memory, a socket and a temporary file, and leaves them for Python to release.
"""

import asyncio
import logging
import socket
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

from tocsin import Worker

SLOTS = 4


class Resources:
    def __init__(self, ctx, action):
        self.memory = b"x" * 4 * 1024**2
        self.socket = socket.socket()
        self.file = tempfile.TemporaryFile()  # noqa: SIM115 - see the module's docstring
        print(ctx.run, action)
        logging.getLogger("soak").info("attempt %d", ctx.attempt)
        if action == "succeed":
            self.cycle = self
        if action == "raise":
            raise ValueError("on purpose")


def plain(ctx, action):
    held = Resources(ctx, action)
    while action == "wait":
        ctx.check()
        time.sleep(0.1)
    return len(held.memory)


def unchecked(ctx, action):
    held = Resources(ctx, action)
    while action == "wait":
        time.sleep(0.1)
    return len(held.memory)


async def awaiting(ctx, action):
    held = Resources(ctx, action)
    await asyncio.sleep(3600 if action == "wait" else 0)
    return len(held.memory)


def django_worker(kind, folder):
    import django
    from asgiref.sync import sync_to_async
    from django.conf import settings
    from django.db import connection

    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "tocsin",
        "HOST": folder,
        "CONN_MAX_AGE": 60,
        "CONN_HEALTH_CHECKS": True,
        "OPTIONS": {"application_name": kind},
    }
    settings.configure(DATABASES={"default": database}, TOCSIN={"app": kind, "slots": SLOTS})
    django.setup()
    from tocsin.django import worker

    def query():
        with connection.cursor() as cursor:
            cursor.execute("select 1")

    def work(ctx, action):
        query()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(query).result()
        return plain(ctx, action)

    async def work_async(ctx, action):
        await sync_to_async(query)()
        return await awaiting(ctx, action)

    worker.add_handler(kind, work if kind == "django" else work_async)
    return worker


def python_worker(kind):
    worker = Worker(slots=SLOTS)
    worker.add_handler(
        kind,
        {"async": awaiting, "interrupt": unchecked}.get(kind, plain),
        executor="process" if kind == "process" else "thread",
        interrupt=kind == "interrupt",
    )
    return worker


if __name__ == "__main__":
    name, config, postgres = sys.argv[1:]
    chosen = django_worker(name, postgres) if "django" in name else python_worker(name)
    chosen.endpoints = config
    chosen.run()
