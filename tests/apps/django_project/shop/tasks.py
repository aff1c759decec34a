import asyncio
import functools

from django.db import transaction
from django.tasks import task

import tocsin

calls = []


class Declined(Exception):
    pass


@task
def echo(*args, **kwargs):
    calls.append((list(args), kwargs))
    return [args, kwargs]


@task
def note(text, times=1):
    calls.append(text)


@task(priority=80)
def urgent(text):
    calls.append(text)


@task(queue_name="mail")
def queue():
    return tocsin.current().queue


@task(takes_context=True)
def flaky(context, failures):
    calls.append((context.attempt, context.task_result.id, context.task_result.status))
    if context.attempt <= failures:
        raise Declined(f"attempt {context.attempt}")
    return context.attempt


@task(takes_context=True)
async def awaited(context, value):
    await asyncio.sleep(0)
    return 1 / value


@task
def control(kind):
    calls.append(kind)
    if kind == "permanent":
        raise tocsin.Permanent("never")
    if kind == "snooze" and len(calls) < 5:
        raise tocsin.Snooze(1)
    return {"large": "x" * 20_000, "object": object(), "lazy": (n for n in ())}.get(kind)


@task(takes_context=True)
def parent(context):
    child.enqueue(7)
    if context.attempt == 1:
        raise Declined


@task
def child(number):
    calls.append(tocsin.current().idempotency_key)


def with_sender(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function("shop", *args, **kwargs)

    return wrapper


@task
@with_sender
def greet(sender, name, /, *, ctx):
    return f"{sender} {name} {ctx}"


@task
@transaction.atomic
def _A_Name_That_No_Job_May_Have_And_That_Is_Far_Too_Long_For_One():  # noqa: N802
    return "ran"
