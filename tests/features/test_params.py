"""Parameters, and merged arguments and variables, on an in-process cluster."""

import enum
import json
import shlex
from datetime import date
from typing import Literal

import pytest
from click.testing import CliRunner

from tocsin import Cron, InvalidArgument, Job, Notify, Param, Permanent, Trigger, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.params import ParamType, typed
from tocsin.testing import Cluster, run_handler
from tocsin.worker._link import _identity
from tocsin_node.service.jobs._triggers import Triggers

PARAMS = [
    Param("region", choices=["eu", "us"], default="eu"),
    Param("pages", default=10, minimum=1, maximum=50),
    Param("dry_run", default=True),
]
DEFAULTS = {"region": "eu", "pages": 10, "dry_run": True}


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-03-10T00:00:00Z") as cluster:

        async def tocsin(line, stdin=None, exit_code=0):
            settings = Settings(open_client=lambda _: cluster.sync_client())
            result = CliRunner().invoke(cli, shlex.split(line), obj=settings, input=stdin)
            assert result.exit_code == exit_code, result.output
            return result

        cluster.tocsin, cluster.calls, cluster.failing = tocsin, [], False
        yield cluster


async def serve(cluster):
    worker = Worker()

    @worker.handler("h")
    async def record(ctx, **arguments):
        cluster.calls.append(arguments)
        if cluster.failing:
            raise Permanent("no")

    await cluster.serve(worker)


async def test_each_run_gets_its_own_typed_values_and_the_defaults(cluster):
    client = cluster.client
    await client.apply_job(
        "j", handler="h", params=PARAMS, schedule=Cron("0 1 * * *"), overlap_policy="ALLOW"
    )
    await client.trigger_many([Trigger("j", params={"pages": n}) for n in (1, 2)])
    later = await client.trigger("j", params={"dry_run": False, "region": "us"}, delay="30m")
    assert later.params == {"dry_run": "false", "pages": "10", "region": "us"}
    await serve(cluster)
    await cluster.advance("2h")
    changes = [{"pages": 1}, {"pages": 2}, {"dry_run": False, "region": "us"}, {}]
    assert sorted(map(repr, cluster.calls)) == sorted(repr(DEFAULTS | each) for each in changes)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"params": {"regoin": "eu"}}, "region, pages, dry_run"),
        ({"params": {"region": "mars"}}, "one of 'eu', 'us'"),
        ({"params": {"pages": 51}}, "at most 50"),
        ({"params": {"pages": 0}}, "at least 1"),
        ({"params": {"pages": "1.5"}}, "an integer"),
        ({"params": {"dry_run": "no"}}, "true or false"),
        ({"params": {"note": "a\0b"}}, "NUL"),
        ({"params": {"note": "x" * 17_000}}, "at most 16384"),
        ({"params": {"day": "2027-02-30"}}, "a date"),
        ({"params": {"rate": "nan"}}, "a number"),
        ({"args": {"region": "mars"}}, "expected one of"),
        ({"payload": b'{"region": null}'}, "region is a parameter"),
        ({"args": {"big": "x" * 300_000}}, "at most"),
        ({"env": {"A": "1"}}, "does not run a command"),
    ],
)
async def test_a_bad_value_creates_no_run(cluster, given, message):
    more = [
        Param("note", default=""),
        Param("day", default=date(2027, 1, 1)),
        Param("rate", default=0.5),
    ]
    await cluster.client.apply_job("j", handler="h", params=[*PARAMS, *more])
    with pytest.raises(InvalidArgument, match=message):
        await cluster.client.trigger("j", **given)
    assert await cluster.runs("j") == []


async def test_a_job_that_starts_by_itself_needs_defaults(cluster):
    client, required = cluster.client, [Param("customer")]
    manual = Job(name="j", handler="h", params=required)
    scheduled = Job(name="k", handler="h", params=required, schedules=[Cron("0 1 * * *")])
    after = Job(name="l", handler="h", params=required, after=["j"])
    results = await client.apply_jobs([manual, scheduled, after], check=False)
    assert ["needs a default" in each.message for each in results] == [False, True, True]
    with pytest.raises(InvalidArgument, match="customer: this parameter is required"):
        await client.trigger("j")


@pytest.mark.parametrize(
    "fields",
    [
        {"params": [Param("Region")]},
        {"params": [Param("ctx")]},
        {"params": [Param("a"), Param("a")]},
        {"params": [Param("a", minimum=1)]},
        {"params": [Param("a", default=0, minimum=1)]},
        {"params": [Param("a", "number", minimum=float("nan"))]},
        {"params": [Param("a", default="x", choices=["y"])]},
        {"params": [Param("a", default="x" * 17_000)]},
        {"params": [Param(f"a{n}") for n in range(33)]},
        {"params": PARAMS, "notify": Notify()},
    ],
)
async def test_a_bad_declaration_is_refused(cluster, fields):
    with pytest.raises(InvalidArgument, match="params"):
        await cluster.client.create_job(Job(name="j", handler="h", **fields))


async def test_a_retry_and_a_repeated_request_keep_the_values_after_an_edit(cluster):
    client, cluster.failing = cluster.client, True
    await serve(cluster)
    await client.apply_job("j", handler="h", params=PARAMS)
    run = await client.trigger("j", params={"region": "us"}, request_id="once")
    await cluster.advance(1)
    await client.apply_job(
        "j", handler="h", params=[Param("pages", default=1), Param("new", default="n")]
    )
    assert (await client.trigger("j", params={"region": "us"}, request_id="once")).name == run.name
    with pytest.raises(InvalidArgument, match="once"):
        await client.trigger("j", params={"pages": 2}, request_id="once")
    for current in (False, True):
        await client.retry_runs([run.name], current_definition=current)
        await cluster.advance(1)
    first = DEFAULTS | {"region": "us"}
    assert cluster.calls == [first, first, {"pages": 1, "new": "n"}]


async def test_input_is_checked_again_if_the_job_changes_before_the_entry(cluster, monkeypatch):
    client, check = cluster.client, Triggers._with_input
    await client.apply_job("j", handler="h", args={"a": 1, "b": 1})
    stale = []

    def with_the_old_job_once(self, command, job, trigger, field):
        stale.append(job)
        return check(self, command, stale[0] if len(stale) == 2 else job, trigger, field)

    monkeypatch.setattr(Triggers, "_with_input", with_the_old_job_once)
    await client.trigger("j", args={"a": 2})
    await client.apply_job("j", handler="h", args={"a": 1, "b": 2})
    run = await client.trigger("j", args={"a": 2})
    assert json.loads((await client.get_run(run.name)).payload) == {"a": 2, "b": 2}


async def test_a_worker_that_would_ignore_parameters_gets_no_such_run(cluster, monkeypatch):
    client = cluster.client
    with monkeypatch.context() as patch:
        patch.setattr(_identity, "FEATURES", ())
        await serve(cluster)
    await client.apply_job("j", handler="h", params=PARAMS)
    run = await client.trigger("j")
    await cluster.advance("1m")
    assert "supports params" in (await client.get_run(run.name)).state_reason
    assert cluster.calls == []
    await serve(cluster)
    await cluster.advance(1)
    assert cluster.calls == [DEFAULTS]


async def test_one_argument_changes_and_the_others_stay(cluster):
    await serve(cluster)
    stored = {"segment": "vip", "dry_run": True, "id": 2**70}
    await cluster.client.apply_job("j", handler="h", args=stored)
    await cluster.tocsin("job trigger j --arg segment=7 --arg n=3 --arg who=me --request-id a")
    await cluster.advance(1)
    assert cluster.calls == [stored | {"segment": "7", "n": 3, "who": "me"}]
    assert '"dry_run":true' in (await cluster.tocsin("run get j/manual-a")).stdout
    refused = await cluster.tocsin("job trigger j --arg dry_run=no", exit_code=2)
    assert "expected true or false" in refused.stderr
    replaced = await cluster.tocsin("""job trigger j --payload '{"segment": "test"}'""")
    assert "drops the job's dry_run, id" in replaced.stderr


async def test_the_error_for_oversized_arguments_gives_their_size(cluster):
    await cluster.client.apply_job("j", handler="h")
    with pytest.raises(InvalidArgument, match=r"args: got 3000\d\d, allowed: at most 262144 bytes"):
        await cluster.client.trigger("j", args={"a": "x" * 300_000})


async def test_one_variable_changes_and_the_command_stays(cluster):
    await cluster.tocsin("job create j --command 'echo $A' --cwd /srv --env A=all --env B=csv")
    await cluster.tocsin("job trigger j --env A=acme --request-id a")
    payload = json.loads((await cluster.client.get_run("j/manual-a")).payload)
    assert (payload["cwd"], payload["env"]) == ("/srv", {"A": "acme", "B": "csv"})
    shown = (await cluster.tocsin("run get j/manual-a")).stdout
    assert "echo $A" in shown
    assert "{A: acme, B: csv}" in shown
    await cluster.tocsin("job trigger j --arg command=id", exit_code=2)
    await cluster.tocsin("job trigger j --env 'A B=1'", exit_code=2)


FILE = """
job: j
handler: h
params:
  customer:
  dry_run: true
  code: "007"
  day: {type: date, default: 2027-03-01}
  pages: {choices: [1, 2], description: "How many"}
"""


async def test_files_and_options_declare_parameters(cluster):
    await cluster.tocsin("job apply -f -", FILE)
    declared = [
        Param("customer"),
        Param("dry_run", "boolean", default=True),
        Param("code", default="007"),
        Param("day", default=date(2027, 3, 1)),
        Param("pages", "integer", choices=[1, 2], description="How many"),
    ]
    assert list((await cluster.client.get_job("j")).params) == declared
    exported = (await cluster.tocsin("job export j")).stdout
    assert "no change" in (await cluster.tocsin("job apply -f -", exported)).stdout
    assert "pages: integer, required, one of 1 | 2" in (await cluster.tocsin("job get j")).stdout
    as_json = json.loads((await cluster.tocsin("job get j -o json")).stdout)
    assert as_json["params"][1]["default"] == "true"
    await cluster.tocsin("job update j --param code:integer=7 --param n=3 --unset param.day")
    changed = [*declared[:2], Param("code", default=7), declared[4], Param("n", default=3)]
    assert list((await cluster.client.get_job("j")).params) == changed
    run = await cluster.tocsin("job trigger j --param customer=a=b --param pages=2 -o json")
    assert json.loads(run.stdout)["params"]["customer"] == "a=b"


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("params: [a]", "expected parameter names"),
        ("params: {a: {min: 1}}", "did you mean minimum?"),
        ("params: {a: {type: int}}", "expected one of string, integer"),
        ("params: {a: {type: string, default: 1.10}}", "put it in quotes"),
        ("params: {a: [1]}", "default"),
        ("params: {a: {choices: x}}", "expected a list"),
        ("params: {a: {type: integer, minimum: x}}", "expected a number"),
        ("params: {a: 1}\nargs: {a: 2}", "both an argument and a parameter"),
    ],
)
async def test_a_mistake_in_a_file_is_named(cluster, keys, message):
    result = await cluster.tocsin("job apply -f -", f"job: j\nhandler: h\n{keys}", exit_code=2)
    assert message in result.stderr


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


async def test_a_declared_function_takes_its_parameters_from_its_signature(cluster):
    worker = Worker(app="shop")

    @worker.job(
        params=["day", "region", "size", Param("pages", "integer", minimum=1)], args={"to": "ops"}
    )
    def report(
        day: date,
        to: str,
        region: Literal["eu", "us"] = "eu",
        size: Size = Size.SMALL,
        pages: int = 2,
    ):
        return f"{day:%a} {to} {region} {size.name} {pages}"

    assert run_handler(report, day=date(2027, 3, 1)).result == "Mon ops eu SMALL 2"
    with pytest.raises(ValueError, match="one of 'eu', 'us'"):
        run_handler(report, day="2027-03-01", region="mars")
    await cluster.serve(worker)
    await worker.sync_async(cluster.client)
    assert list((await cluster.client.get_job("report")).params) == [
        Param("day", "date"),
        Param("region", choices=["eu", "us"], default="eu"),
        Param("size", choices=["s", "l"], default="s"),
        Param("pages", default=2, minimum=1),
    ]
    await report.trigger_async(date(2027, 3, 2), size=Size.LARGE)
    await report.trigger_async(date(2027, 3, 3), to="me")
    await cluster.advance(1)
    results = {run.result_json for run in await cluster.runs("report")}
    assert results == {"Tue ops eu LARGE 2", "Wed me eu SMALL 2"}
    with pytest.raises(TypeError, match="day"):
        await report.trigger_async()


async def test_a_bare_name_in_after_means_default_only_if_that_job_exists(cluster):
    async def upstream(name):
        return (await cluster.client.get_job(name)).after[0].job

    pair = "- {job: N/load, after: [extract], handler: h}\n- {job: N/extract, handler: h}"
    assert "warning" not in (await cluster.tocsin("job apply -f -", pair.replace("N", "a"))).stderr
    await cluster.tocsin("job create a/other --after extract --handler h")
    assert await upstream("a/load") == await upstream("a/other") == "a/extract"
    await cluster.tocsin("job create extract --handler h")
    await cluster.tocsin("job apply -f -", pair.replace("N", "a"))
    assert await upstream("a/load") == "a/extract"
    both = await cluster.tocsin("job apply -f -", pair.replace("N", "b"))
    assert "b/load runs after default/extract, not b/extract" in both.stderr
    assert await upstream("b/load") == "default/extract"
    circle = "- {job: c/x, after: [y], handler: h}\n- {job: c/y, after: [x], handler: h}"
    assert "cycle" in (await cluster.tocsin("job apply -f -", circle, exit_code=2)).stderr


async def test_a_handler_that_lacks_a_parameter_is_told_to_add_it(cluster):
    worker = Worker()
    worker.add_handler("h", lambda ctx, region: ctx.params["pages"])
    await cluster.serve(worker)
    await cluster.client.apply_job("j", handler="h", params=PARAMS[:2])
    run = await cluster.client.trigger("j")
    await cluster.advance(1)
    message = (await cluster.client.get_run(run.name)).attempts[0].error.message
    assert "must take each of the job's params (pages, region) as a keyword argument" in message


async def test_a_variable_that_a_parameter_would_replace_is_refused(cluster):
    await cluster.tocsin("job create j --command true --param zip=a")
    result = await cluster.tocsin("job trigger j --env TOCSIN_PARAM_ZIP=b", exit_code=2)
    assert "set zip as a parameter" in result.stderr


@pytest.mark.parametrize("number", [2**53, -1234567890123456789])
def test_the_error_for_a_large_integer_suggests_a_string(number):
    with pytest.raises(ValueError, match="type: string"):
        typed(ParamType.INTEGER, str(number))
    with pytest.raises(ValueError, match=r"below 2\*\*53$"):
        typed(ParamType.INTEGER, "many")
