"""The team's application: its functions, and the options that a deploy can change.

A history stores the same definitions either from job files or with a sync.
"""

import json
import sys
from dataclasses import dataclass
from datetime import date
from types import SimpleNamespace
from unittest import mock

from tocsin import Worker

TEAM, OTHER_TEAM = "alpha", "bravo"
QUEUE = "shared"
BILL, RENAMED, REPORT = "alpha/bill", "alpha/charge", "alpha/report"
REMIND, HOOK, EXPORT = "alpha/remind", "alpha/hook", "alpha/export"
PING = "bravo/ping"
CALENDAR = "alpha/holidays"
CUSTOMERS = "acme", "globex", "initech"
FUNCTION_DEFAULTS = {"currency": "USD", "url": "", "lines": None, "customer": ""}
_MODULE = "release"


@dataclass(frozen=True, kw_only=True)
class Release:
    """One version of the team's jobs.

    Attributes:
        hour, zone: when `bill` is due each day.
        word: the default of its day, `today` or `yesterday`.
        parts: "", "fixed" or "listed".
        on_excluded: what `bill` does on a holiday. Empty if it has no calendar.
        currency: the default of a parameter of `remind`. Empty if that is a plain argument.
        is_order_written: `hook` names its policy, which is otherwise inferred.
        is_renamed: `charge` has taken the place of `bill`.
        keeps_renamed: `charge` is declared beside `bill`, without a schedule.
        absent: the jobs that it lacks.
    """

    hour: int
    zone: str
    word: str
    jitter_hours: int
    parts: str
    on_excluded: str
    keep_runs: int | None
    overlap: str
    is_order_written: bool
    url: str = "a"
    currency: str = ""
    description: str = ""
    is_renamed: bool = False
    keeps_renamed: bool = False
    absent: frozenset[str] = frozenset()

    def jobs(self):
        """Returns the keys of each job's file, by name."""
        upstream = RENAMED if self.is_renamed else BILL
        jobs = {
            upstream: self._bill() | self._schedule(),
            REPORT: {"handler": "report", "after": upstream, "params": {"day": "today"}},
            REMIND: self._remind(),
            HOOK: self._hook(),
            EXPORT: {"handler": "export", "overlap": "allow"},
        }
        if self.keeps_renamed:
            jobs[RENAMED] = self._bill()
        common = {"queue": QUEUE, "retry_initial": "2s", "description": self.description}
        if self.keep_runs:
            common["keep_runs"] = self.keep_runs
        return {name: common | keys for name, keys in jobs.items() if name not in self.absent}

    def _bill(self):
        keys = {"handler": "bill", "params": {"day": self.word}, "args": {"url": self.url}}
        if self.parts == "fixed":
            keys["parts"] = list(CUSTOMERS)
        if self.parts == "listed":
            keys |= {"handler": "bill-each", "parts": {"listed": True}}
        return keys

    def _schedule(self):
        keys = {"cron": f"0 {self.hour} * * *", "tz": self.zone}
        if self.jitter_hours:
            keys["jitter"] = f"{self.jitter_hours}h"
        if self.on_excluded:
            keys |= {"exclude": CALENDAR, "on_excluded": self.on_excluded}
        return keys

    def _remind(self):
        keys = {"handler": "remind", "overlap": self.overlap, "args": {"url": self.url}}
        if self.currency:
            keys["params"] = {"currency": self.currency}
        return keys

    def _hook(self):
        keys = {
            "handler": "hook",
            "params": {"customer": {"type": "string"}},
            "concurrency_key": "hook-{{param.customer}}",
        }
        if self.is_order_written:
            keys["overlap"] = "in_order"
        return keys

    def functions(self, call):
        """Returns the functions by handler. Each awaits `call(ctx, arguments)`."""

        async def bill(ctx, day: date, url: str = ""):
            return await call(ctx, {"day": day, "url": url})

        async def customers(ctx, day: date, url: str = ""):
            await call(ctx, {"day": day, "url": url})
            return CUSTOMERS

        async def report(ctx, day: date):
            await call(ctx, {"day": day})

        async def remind(
            ctx, order: str, currency: str = "USD", url: str = "", lines: list[dict] | None = None
        ):
            await call(ctx, {"order": order, "currency": currency, "url": url, "lines": lines})

        async def hook(ctx, order: str, customer: str):
            await call(ctx, {"order": order, "customer": customer})

        async def simple(ctx, order: str):
            await call(ctx, {"order": order})

        named = {each.__name__: each for each in (bill, customers, report, remind, hook)}
        return named | {"bill-each": bill, "export": simple, "ping": simple}


def declare(worker, jobs, functions):
    """Declares jobs on a worker, and returns their declared functions by job."""
    declared = {}
    for name, keys in jobs.items():
        options = dict(keys)
        if keys["handler"] == "bill-each":
            options["parts"] = functions["customers"]
        declared[name] = worker.job(name, **options)(functions[keys["handler"]])
    return declared


def deploy(terminal, release, *, is_synced):
    jobs = release.jobs()
    if not is_synced:
        documents = json.dumps([{"job": name, **keys} for name, keys in jobs.items()])
        terminal.run(f"job apply -f - --prune --namespace {TEAM} --yes --force", documents)
        return
    worker = Worker(app="shop", queues=[QUEUE])
    declare(worker, jobs, release.functions(None))
    with (
        mock.patch.dict(sys.modules, {_MODULE: SimpleNamespace(worker=worker)}),
        mock.patch.object(sys, "path", list(sys.path)),  # A sync adds the current directory.
    ):
        terminal.run(f"job sync {_MODULE}:worker --force")
