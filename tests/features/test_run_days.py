"""The defaults `today` and `yesterday`, judged by the arguments that handlers get."""

from datetime import UTC, date, datetime

import pytest

from tocsin import Param, ParamType, Worker
from tocsin.testing import Cluster, run_handler
from tocsin.v1 import job_pb2
from tocsin_node.admission import Violations, inference, job_spec
from tocsin_node.embedded import cluster as embedded


@pytest.mark.parametrize(("word", "first"), [("today", 2), ("yesterday", 1)])
async def test_a_function_gets_the_date_whatever_its_annotation(word, first):
    worker, seen = Worker(app="shop"), {"plain": [], "text": [], "typed": [], "own": []}
    nightly = worker.job(cron="0 1 * * *", params={"day": word})

    @nightly
    async def plain(day):
        seen["plain"].append(day)

    @nightly
    async def text(day: str):
        seen["text"].append(day)

    @nightly
    async def typed(day: date):
        seen["typed"].append(day)

    @worker.job(cron="0 1 * * *", params=["day"])
    async def own(day: str = word):
        seen["own"].append(day)

    async with Cluster.embedded(now="2027-01-01T12:00:00Z") as cluster:
        await cluster.serve(worker)
        await worker.sync_async(fail_on_warning=True)
        await cluster.advance("2d")
    days = [date(2027, 1, first), date(2027, 1, first + 1)]
    texts = list(map(str, days))
    assert seen == {"plain": texts, "text": texts, "typed": days, "own": texts}


def test_a_handler_under_test_gets_yesterday():
    @Worker().job(params={"day": "yesterday"})
    def bill(day: str):
        return day

    assert run_handler(bill, nominal_time=datetime(2027, 3, 1, tzinfo=UTC)).result == "2027-02-28"


async def test_a_function_that_cannot_take_a_date_is_refused(team):
    worker = Worker(app="shop")

    @worker.job(cron="@daily", params={"day": "today"})
    def bill(day: int): ...

    with pytest.raises(Exception, match="argument 'day'"):
        await worker.sync_async(team.client)


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("today", "2027-01-01"),
        ("yesterday", "2026-12-31"),
        ("yesterday in Pacific/Honolulu", "2026-12-30"),
        ("{default: today, type: string}", "today"),
        ("{default: today, choices: [today, week]}", "today"),
    ],
)
async def test_a_job_file_needs_no_type(team, written, value):
    team.tocsin("job apply -f -", f"job: a\nhandler: h\nparams:\n  day: {written}\n")
    assert (await team.client.trigger("a")).params == {"day": value}
    team.tocsin("job diff -f -", team.tocsin("job export").stdout)


async def test_an_option_needs_no_type_and_survives_an_edit(team):
    team.tocsin("job create a --handler h --param day=yesterday --param word:string=today")
    team.tocsin("job update a --priority 7")
    assert (await team.client.trigger("a")).params == {"day": "2026-12-31", "word": "today"}
    assert Param("day", default="yesterday").type is ParamType.DATE


def test_a_request_without_a_type_gets_a_date():
    params = [{"name": "day", "default": "yesterday in Asia/Tokyo"}]
    faults = Violations()
    spec = job_spec(job_pb2.Job(handler="h", params=params), faults, embedded._config(1))
    assert not faults.found
    (param,) = inference.completed_with_payload(spec).params
    assert (param.type, param.yesterday) == ("DATE", True)
    job_spec(
        job_pb2.Job(handler="h", params=[params[0] | {"default": "today in Mars"}]),
        faults,
        embedded._config(1),
    )
    assert faults.found
