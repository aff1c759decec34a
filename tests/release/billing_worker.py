"""The worker of `billing.tar.gz`: `python billing_worker.py CALLS [--faulty]`.

It appends each handler call to the file CALLS, as a line of JSON. It runs under release 0.8.0 and
the current code. With `--faulty`, it has the faults of the recording, and does not serve `mail`.
"""

import asyncio
import json
import sys
from pathlib import Path

from tocsin import Context, Worker
from tocsin.errors import Permanent

CALLS, IS_FAULTY = Path(sys.argv[1]), "--faulty" in sys.argv
FAILS = {"bill 1 globex", "export 1", "export 2", "payout 1", "backup 2", "backup 3"}
FAILS |= {"refund a", "refund b"}
FAILS_ONCE = {"bill 3 globex", "slow", "remind bad"}
HANGS = {"bill 3 initech"}


def record(ctx, work):
    with CALLS.open("a") as file:
        print(json.dumps({"work": work, "key": ctx.idempotency_key}), file=file)


def describe(ctx, detail):
    """The job, the day of its scheduled time, and its part or argument, such as `bill 1 acme`."""
    day = str(ctx.nominal_time.day) if ctx.nominal_time else ""
    return " ".join(filter(None, (ctx.job.removeprefix("pay/"), day, detail)))


async def work(ctx: Context, detail=""):
    name = describe(ctx, ctx.part or detail)
    record(ctx, name)
    if not IS_FAULTY:
        return
    if name in FAILS:
        raise Permanent("declined")
    if name in FAILS_ONCE and ctx.attempt == 1:
        raise ConnectionError
    if name in HANGS:
        await asyncio.Event().wait()


async def customers(ctx: Context):
    """A customer joins after the recording, so a repeated listing would show."""
    record(ctx, describe(ctx, "list"))
    return ["acme", "globex", "initech", "umbrella"] + ([] if IS_FAULTY else ["newcomer"])


async def decline():
    raise Permanent("declined")


async def alert(ctx: Context):
    record(ctx, f"event {ctx.event.kind.name} {ctx.event.job}")


worker = Worker(queues=["pay"] if IS_FAULTY else ["pay", "mail"])
worker.add_handler("work", work)
worker.add_handler("bill", work, parts=customers)
worker.add_handler("decline", decline)
worker.add_handler("alert", alert)
worker.run()
