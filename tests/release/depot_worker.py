"""The application of `depot.tar.gz`. It runs under release 0.10.0 and the current code.

It serves the queue in QUEUE, and appends each handler call to the file in CALLS, as a line of JSON.
FAULT gives it a fault of the recording: `fail` or `hang`. CODE selects a version of the code:

| CODE | `remind` takes | `legacy` |
| --- | --- | --- |
| `first` | `user` | Is declared |
| `second` | `account` | Is only served, for its timers |
| `fixed` | Either | Is only served |
"""

import asyncio
import json
import os
from pathlib import Path

from tocsin import Context, Worker
from tocsin.errors import Permanent

FAILS = {"payout 1", "payout 2", "bill 1 globex", "refund a", "post acme 1", "braked 1"}
FAILS |= {"prices 1", "ingest 02:00", "export"}
HANGS = "ingest 06:00"
ACCOUNTS = {"params": ["account"], "concurrency_key": "account-{{param.account}}"}
CODE = os.environ.get("CODE", "second")

worker = Worker(app="depot", namespace="pay", queue=os.environ.get("QUEUE", "pay"), slots=16)


def record(ctx, name):
    with Path(os.environ["CALLS"]).open("a") as file:
        print(json.dumps({"work": name, "key": ctx.idempotency_key}), file=file)


async def do(ctx, *details):
    """Records a call, such as `bill 1 acme`, and fails or hangs if the recording needs that."""
    name = " ".join(str(each) for each in (ctx.job.partition("/")[2], *details) if each)
    record(ctx, name)
    fault = os.environ.get("FAULT")
    if fault == "hang" and name == HANGS:
        await asyncio.Event().wait()
    if fault == "fail" and name in FAILS:
        raise Permanent("declined")


if CODE == "first":

    @worker.job()
    async def remind(ctx: Context, user: str):
        await do(ctx, user)

    @worker.job(cron="0 1 1-2 2 *")
    async def legacy(ctx: Context, detail: str = ""):
        await do(ctx, detail)

elif CODE == "second":

    @worker.job()
    async def remind(ctx: Context, account: str):
        await do(ctx, account)

else:

    @worker.job()
    async def remind(ctx: Context, user: str = "", account: str = ""):
        await do(ctx, user, account)


if CODE != "first":

    @worker.handler("depot.legacy")
    async def finish_legacy(ctx: Context, detail: str = ""):
        await do(ctx, detail)


@worker.job(overlap="in_order", **ACCOUNTS)
async def post(ctx: Context, account: str, number: int):
    await do(ctx, account, number)


@worker.handler("daily")
async def daily(ctx: Context, detail: str = ""):
    await do(ctx, ctx.nominal_time and ctx.nominal_time.day, ctx.part, detail)


@worker.handler("timed")
async def timed(ctx: Context):
    await do(ctx, f"{ctx.nominal_time:%H:%M}")


@worker.handler("decline")
async def decline(ctx: Context):
    raise Permanent("declined")


@worker.handler("alert")
async def alert(ctx: Context):
    record(ctx, f"event {ctx.event.kind.name} {ctx.event.job}")


if __name__ == "__main__":
    worker.run()
