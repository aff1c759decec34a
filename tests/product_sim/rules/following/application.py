"""The team's application, with more jobs: some trigger work, and some read their upstream run.

payouts --triggers--> pay, scan, meter        bill, meter, convert --trigger--> pay
scan --> convert --> publish                  scan:any --> cleanup
meter (with parts) --> total                  bill --> report
"""

from dataclasses import dataclass
from datetime import date

from tests.product_sim.rules import releases
from tests.product_sim.rules.releases import CUSTOMERS, QUEUE

PAYOUTS, PAY = "alpha/payouts", "alpha/pay"
SCAN, CONVERT, PUBLISH, CLEANUP = "alpha/scan", "alpha/convert", "alpha/publish", "alpha/cleanup"
METER, TOTAL = "alpha/meter", "alpha/total"
JOBS = PAYOUTS, PAY, SCAN, CONVERT, PUBLISH, CLEANUP, METER, TOTAL
FOLLOWERS = {SCAN: (CONVERT, CLEANUP), CONVERT: (PUBLISH,), METER: (TOTAL,)}
METERED = CUSTOMERS[:2]  # the parts of `meter`


@dataclass(frozen=True, kw_only=True)
class Release(releases.Release):
    """A version with the additional jobs.

    Attributes:
        is_inferred: the followers' options are left to a sync, which can see what they read.
    """

    is_inferred: bool

    def jobs(self):
        task = {"overlap": "allow", "args": {"url": self.url}}
        reading = {} if self.is_inferred else {"overlap": "allow", "latest_only": False}
        jobs = {
            PAYOUTS: {"cron": "0 3 * * *", "params": {"day": "today"}},
            PAY: task,
            SCAN: task,
            METER: task | {"parts": list(METERED)},
            CONVERT: reading | {"after": SCAN},
            PUBLISH: reading | {"after": CONVERT},
            CLEANUP: reading | {"after": f"{SCAN}:any"},
            TOTAL: reading | {"after": METER},
        }
        common = {"queue": QUEUE, "retry_initial": "2s", "description": self.description}
        if self.keep_runs:
            common["keep_runs"] = self.keep_runs
        return super().jobs() | {
            name: common | keys | {"handler": name.partition("/")[2]}
            for name, keys in jobs.items()
            if name not in self.absent
        }

    def functions(self, call):
        async def payouts(ctx, day: date):
            await call(ctx, {"day": day})

        async def task(ctx, order: str, url: str = ""):
            return await call(ctx, {"order": order, "url": url})

        async def follower(ctx):
            _ = ctx.upstream_async  # A sync infers the options from this name.
            return await call(ctx, {})

        tasks = dict.fromkeys(("pay", "scan", "meter"), task)
        followers = dict.fromkeys(("convert", "publish", "cleanup", "total"), follower)
        return super().functions(call) | {"payouts": payouts} | tasks | followers
