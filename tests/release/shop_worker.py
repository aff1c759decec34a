"""The application of `shop.tar.gz`. It runs under release 0.9.0 and the current code.

It appends each handler call to the file in CALLS, as a line of JSON. With FAULTY set, it has the
faults of the recording. With LEGACY set, it also declares the job that a later sync retires.
"""

import json
import os
from datetime import date
from pathlib import Path

from tocsin import Context, Worker
from tocsin.errors import Permanent

FAILS = {"bill 2027-02-01 globex", "survey 1 globex", "payout 1", "payout 2", "backup 3"}
FAILS |= {"refund a", "refund b", "post initech 1"}
ALWAYS_FAILING_JOBS = {"pay/sweep", "pay/scan", "pay/bulk"}  # for their triggered runs
FAILS_ONCE = {"audit 1", "post acme 1", "invite a"}
NIGHTLY = "0 1 * * *"
EVERY_TIME = {"misfire": "all", "overlap": "queue_all"}
RETRIES_IN_A_DAY = {"retry_initial": "1d", "retry_max": "1d"}
ACCOUNTS = {"params": ["account"], "concurrency_key": "account-{{param.account}}"}

worker = Worker(app="shop", namespace="pay", queue="pay", slots=16)


def record(ctx, name):
    with Path(os.environ["CALLS"]).open("a") as file:
        print(json.dumps({"work": name, "key": ctx.idempotency_key}), file=file)


def do(ctx, *details):
    """Records a call, such as `bill 2027-02-01 acme`, and fails if the recording needs that."""
    name = " ".join(str(each) for each in (ctx.job.removeprefix("pay/"), *details) if each)
    record(ctx, name)
    if "FAULTY" not in os.environ:
        return
    if name in FAILS or (ctx.job in ALWAYS_FAILING_JOBS and ctx.nominal_time is None):
        raise Permanent("declined")
    if name in FAILS_ONCE:
        raise ConnectionError


async def customers():
    """A customer joins after the recording, so a repeated listing would show."""
    return ["acme", "globex"] + ([] if "FAULTY" in os.environ else ["newcomer"])


async def nobody():
    return []


@worker.job(cron=NIGHTLY, parts=customers, min_parts=1, params={"day": "today"}, **EVERY_TIME)
async def bill(ctx: Context, day: date):
    do(ctx, day, ctx.part)


@worker.job(after=[bill], params={"day": "today"})
async def report(ctx: Context, day: date):
    do(ctx, day)


@worker.job(cron="0 10 * * *", tz="Asia/Tokyo", params={"day": "today"})
async def dated(ctx: Context, day: date):
    do(ctx, day)


@worker.job(after=[dated], params={"day": "today in America/New_York"})
async def zoned(ctx: Context, day: date):
    do(ctx, day)


@worker.job(cron=NIGHTLY, params={"day": "today"})
async def text(ctx: Context, day: str):
    do(ctx, day)


@worker.job(cron=NIGHTLY, params={"day": "today"})
async def untyped(ctx: Context, day):
    do(ctx, day)


@worker.job(cron=NIGHTLY)
async def timed(ctx: Context):
    do(ctx, ctx.nominal_time.day)


@worker.job(cron=NIGHTLY, parts=nobody)
async def empty(ctx: Context):
    do(ctx, ctx.part)


@worker.job(cron=NIGHTLY, parts=customers, tolerate=1)
async def survey(ctx: Context):
    do(ctx, ctx.nominal_time.day, ctx.part)


@worker.job()
async def refund(ctx: Context, order: str):
    do(ctx, order)


@worker.job(overlap="in_order", **ACCOUNTS, **RETRIES_IN_A_DAY)
async def post(ctx: Context, account: str, number: int):
    do(ctx, account, number)


@worker.job(**ACCOUNTS)
async def implied(ctx: Context, account: str):
    do(ctx, account)


if "LEGACY" in os.environ:

    @worker.job(cron=NIGHTLY)
    async def legacy(ctx: Context):
        do(ctx)


@worker.handler("work")
async def work(ctx: Context, detail=""):
    """The handler of the jobs that a file defines."""
    do(ctx, ctx.nominal_time and ctx.nominal_time.day, detail)


@worker.handler("decline")
async def decline(ctx: Context):
    raise Permanent("declined")


@worker.handler("alert")
async def alert(ctx: Context):
    record(ctx, f"event {ctx.event.kind.name} {ctx.event.job}")


if __name__ == "__main__":
    worker.run()
