"""`@worker.job`: its options, its functions and the values that they take and return."""

import enum
import inspect
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest

from tocsin import (
    AttemptFailed,
    Context,
    Cron,
    Every,
    Job,
    OverlapPolicy,
    ResultUnavailable,
    RunState,
    Worker,
)
from tocsin._specs.job_documents import read_documents
from tocsin.testing import Cluster, run_handler


class Size(enum.Enum):
    LARGE = "large"


class Customer(pydantic.BaseModel):
    since: date
    full_name: str = pydantic.Field(alias="fullName")


@dataclass
class Order:
    total: Decimal
    customer: Customer


class Moment(datetime):
    pass


CUSTOMER = Customer(since=date(2020, 1, 2), fullName="A")
CUSTOMER_JSON = {"since": "2020-01-02", "fullName": "A"}
VALUES = [
    (date, date(2027, 1, 2), "2027-01-02"),
    (datetime, datetime(2027, 1, 2, 3, tzinfo=UTC), "2027-01-02T03:00:00Z"),
    (datetime, Moment(2027, 1, 2, 3, tzinfo=UTC), "2027-01-02T03:00:00+00:00"),
    (timedelta, timedelta(seconds=90), "PT90S"),
    (Decimal, Decimal("0.10"), "0.10"),
    (UUID, UUID(int=1), "00000000-0000-0000-0000-000000000001"),
    (Size, Size.LARGE, "large"),
    (Path, Path("a/b"), "a/b"),
    (set[str], {"b", "c", "a"}, ["a", "b", "c"]),
    (Customer, CUSTOMER, CUSTOMER_JSON),
    (Customer | None, None, None),
    (list[Order], [Order(Decimal(2), CUSTOMER)], [{"total": "2", "customer": CUSTOMER_JSON}]),
    (dict[date, Decimal], {date(2027, 1, 2): Decimal(1)}, {"2027-01-02": "1"}),
    (pydantic.HttpUrl, pydantic.HttpUrl("https://example.com/a"), "https://example.com/a"),
    (list[pydantic.AwareDatetime], [datetime(2027, 1, 2, tzinfo=UTC)], ["2027-01-02T00:00:00Z"]),
    (date | str, "today", "today"),
    (list[date | UUID], [date(2027, 1, 2)], ["2027-01-02"]),
]


@pytest.mark.parametrize(("kind", "value", "encoded"), VALUES, ids=[str(v[0]) for v in VALUES])
def test_values_are_encoded_everywhere_and_decoded_only_for_declared_jobs(kind, value, encoded):
    received = []

    def echo(ctx, item):
        received.append(item)
        return {"item": value}

    echo.__annotations__["item"] = kind
    assert json.loads(Job.json(item=value)) == {"item": encoded}
    assert run_handler(Worker().job(echo), item=value).result == {"item": encoded}
    assert run_handler(echo, item=value).result == {"item": encoded}
    assert received == [value, encoded]


def test_values_without_a_json_form_are_refused():
    with pytest.raises(TypeError, match="object is not JSON serializable"):
        Job.json(item=Order(Decimal(1), object()))
    with pytest.raises(ValueError, match="Out of range"):
        Job.json(item=Order(float("nan"), CUSTOMER))
    circular = Order(Decimal(1), None)
    circular.customer = circular
    with pytest.raises(ResultUnavailable, match="contains itself"):
        run_handler(lambda ctx: circular)


@pytest.mark.parametrize(
    "arguments", [{"day": "soon"}, {"customer": {"since": 1}}, {"days": 1}, {"count": -1}]
)
def test_arguments_that_do_not_fit_fail_the_attempt(arguments):
    @Worker().job
    def send(
        day: date | None = None, customer: Customer | None = None, count: pydantic.PositiveInt = 1
    ): ...

    with pytest.raises(AttemptFailed, match=next(iter(arguments))) as raised:
        run_handler(send, **arguments)
    assert raised.value.kind == "arguments-invalid"


def test_plain_json_loads_no_library():
    code = (
        "import sys, tocsin; tocsin.Worker().handler(print); tocsin.Job.json(a=[1]);"
        "print([name for name in ('msgspec', 'pydantic', 'tocsin._specs') if name in sys.modules])"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "[]\n"


def test_the_options_are_those_of_a_job_file():
    worker = Worker(app="shop", queues=["mail"])

    @worker.job
    def load(): ...

    @worker.job(
        name="billing/report",
        cron="0 7 * * *",
        tz=ZoneInfo("Europe/Berlin"),
        schedules=[{"every": timedelta(hours=6)}, Every(timedelta(hours=1))],
        args={"code": "007", "pages": 3},
        max_attempts=5,
        overlap=OverlapPolicy.ALLOW,
        after=[load],
        labels={"team": "pay"},
        jitter=None,
    )
    def report(code, pages): ...

    (written,) = read_documents(
        {
            "file": """
            job: billing/report
            handler: shop.report
            queue: mail
            cron: 0 7 * * *
            tz: Europe/Berlin
            schedules: [{every: 6h}, {every: 1h}]
            args: {code: "007", pages: 3}
            max_attempts: 5
            overlap: allow
            after: default/load
            labels: {team: pay}
            """
        }
    )
    assert worker._declarations[report.name].document.job == written.job


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_atempts": 2}, "did you mean max_attempts"),
        ({"every": "often"}, "every: "),
        ({"schedule": "0 7 * * *"}, "cron"),
        ({"timeout": 5}, "timeout: .*not a duration"),
        ({"handler": print}, "handler name"),
        ({"command": "true"}, "does not apply to a function"),
        ({"args": {"a": object()}}, "args: "),
        ({"at": "+2h"}, "stays the same"),
        ({"labels": {"tocsin.app": "other"}}, "set by sync"),
        ({"name": "taken"}, "already declared"),
        ({"handler": "taken"}, "another function"),
    ],
)
def test_invalid_options_fail_where_they_are_written(options, message):
    worker = Worker()

    @worker.job
    def taken(): ...

    def other(): ...

    with pytest.raises(ValueError, match=message):
        worker.job(**options)(other)


def test_schedule_objects_and_written_durations_are_accepted():
    worker = Worker()
    hourly = Every(timedelta(hours=1))

    @worker.job(schedule=Cron("0 7 * * *"), every=hourly, timeout="5m")
    def poll(): ...

    assert set(worker._declarations[poll.name].document.job.schedules) == {
        Cron("0 7 * * *"),
        hourly,
    }
    assert worker._handlers["poll"].timeout == timedelta(minutes=5)


def test_a_handler_with_a_schedule_points_to_the_job_decorator():
    with pytest.raises(TypeError, match=r"@worker\.job"):
        Worker().handler(schedule="0 7 * * *")


async def test_the_context_is_optional_and_functions_stay_callable():
    worker = Worker()

    @worker.job(args={"n": 2})
    def without(n: int):
        return n

    @worker.job
    async def first(ctx, n: int):
        return [ctx.attempt, n]

    @worker.job
    def annotated(context: str, *, run: Context, **rest: date):
        return [context, run.attempt, rest["day"].year]

    assert (without(3), run_handler(without).result) == (3, 2)
    assert inspect.iscoroutinefunction(first)
    assert (await run_handler(first, n=5)).result == [1, 5]
    assert run_handler(annotated, context="c", day="2027-01-02").result == ["c", 1, 2027]


async def test_declared_jobs_run_on_schedule_and_when_triggered():
    worker = Worker(app="shop")

    @worker.job("eu", cron="0 7 * * *", args={"region": "eu"})
    @worker.job("us", cron="0 8 * * *", args={"region": "us"})
    async def report(ctx, region: str, day: date | None = None):
        return [region, (day or ctx.nominal_time.date()) + timedelta(days=1)]

    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await worker.sync_async()
        await cluster.advance("9h")
        day = date(2028, 2, 28)
        report.using(request_id="a").trigger(day=day)
        await cluster.advance("1s")
        await report.trigger_async("asia", day)
        await cluster.advance("1s")
        await report.using(cluster.client).trigger_async("here", day=day)
        await cluster.advance("1s")
        with pytest.raises(TypeError, match=r"default/eu: .*'dya'"):
            report.trigger(dya=day)
        with pytest.raises(ValueError, match="argument 'day'"):
            report.trigger(day=5)
        with pytest.raises(TypeError, match="not an option"):
            report.using(eta=1)
        assert [run.result_json for run in await cluster.runs("us")] == [["us", "2027-01-02"]]
        runs = await cluster.runs("eu")
        assert runs[1].name == "default/eu/manual-a"
        assert [run.result_json for run in runs] == [
            ["eu", "2027-01-02"],
            *([region, "2028-02-29"] for region in ("eu", "asia", "here")),
        ]


async def test_a_declared_job_can_run_in_a_process(tmp_path, monkeypatch):
    (tmp_path / "process_jobs.py").write_text(
        "import datetime, os, tocsin\n"
        "worker = tocsin.Worker(app='shop')\n"
        "@worker.job(executor='process')\n"
        "def crunch(day: datetime.date):\n"
        "    return [os.getpid(), day.replace(day=9)]\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    module = __import__("process_jobs")
    async with Cluster.embedded(patience=60) as cluster:
        await cluster.serve(module.worker)
        await module.worker.sync_async()
        module.crunch.trigger(date(2027, 1, 2))
        await cluster.advance("1s")
        (run,) = await cluster.runs("crunch")
    del sys.modules["process_jobs"]
    assert run.state == RunState.SUCCEEDED
    assert run.result_json[0] != os.getpid()
    assert run.result_json[1] == "2027-01-09"


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"retry": 3}, "max_attempts"),
        ({"max_retries": 3}, "max_attempts, which counts the first attempt"),
        ({"bind": True}, "ctx"),
        ({"time_limit": 30}, "attempt_timeout"),
    ],
)
def test_options_from_other_task_queues_name_their_replacement(options, advice):
    with pytest.raises(ValueError, match=advice) as raised:
        Worker(app="shop").job("send", handler="send", **options)(lambda: None)
    assert "unknown key" not in str(raised.value)


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"delay": "ten"}, ValueError, "not a duration"),
        ({"at": datetime.fromisoformat("2027-01-01")}, ValueError, "zone"),
        ({"at": datetime(2027, 1, 1, tzinfo=UTC), "delay": 1}, ValueError, "not both"),
        ({"request_id": 7}, TypeError, "request_id"),
    ],
)
def test_using_checks_its_options_before_a_transaction_can_commit(options, error, message):
    @Worker(app="shop").job
    def receipt(): ...

    with pytest.raises(error, match=message):
        receipt.using(**options)
