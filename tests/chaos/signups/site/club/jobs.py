"""Each handler appends its call to a file, by which the drill judges."""

import json
import os
import time
from pathlib import Path

from tocsin.django import worker


def note(ctx, step):
    with Path(os.environ["CLUB_CALLS"]).open("a") as calls:
        calls.write(json.dumps([step, ctx.idempotency_key, time.time()]) + "\n")


@worker.job
def welcome(ctx, step: str) -> None:
    note(ctx, step)


@worker.job(params=["account"], concurrency_key="account-{{param.account}}", overlap="in_order")
def post(ctx, account: str, step: str) -> None:
    note(ctx, step)


@worker.job
def remind(ctx, step: str) -> None:
    note(ctx, step)


@worker.job
async def expire(ctx, step: str) -> None:
    note(ctx, step)
