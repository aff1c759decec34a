"""Likely mistakes in definitions, as every way of storing a job reports them."""

from datetime import datetime

import pytest

from tests.docs.pages import ROOT
from tocsin._specs import relative_times

NEW_YORK = "tz: America/New_York"


def warnings(result):
    return [line for line in result.stderr.splitlines() if line.startswith("warning: ")]


def applied(team, *jobs):
    """The warnings of a file. A dry run, the first apply and a second one must agree."""
    text = "".join(f"- {{{job}}}\n" for job in jobs)
    first, *others = (
        warnings(team.tocsin(f"job apply -f - {flag}", text)) for flag in ("--dry-run", "", "")
    )
    assert others == [first, first]
    return first


async def with_history(team, job):
    team.tocsin("job apply -f -", f"{{{job}}}")
    await team.cluster.advance("2d")


@pytest.mark.parametrize(
    ("report", "warns"),
    [
        ("cron: 0 3 * * *, needs: orders", True),
        ("cron: 0 3 * * *, needs: [{job: orders, match: day}]", True),
        ("cron: 5 2 * * *, needs: [{job: orders, offset: -1d}]", True),
        ("cron: 5 2 * * *, needs: orders", False),
        ("cron: 0 3 * * *, needs: orders, start: '2027-03-06T00:00:00Z'", False),
        ("cron: 0 3 * * *, needs: orders, paused: true", False),
    ],
)
async def test_a_first_run_whose_input_is_older_than_its_upstream_job(team, report, warns):
    await team.cluster.advance("2027-03-05T02:07:00Z")
    jobs = (
        "job: orders, cron: 0 2 * * *, handler: work, misfire: latest",
        f"job: report, handler: work, {report}",
    )
    found = applied(team, *jobs)
    assert ["will start without any run of default/orders" in x for x in found] == [True] * warns
    for line in found:
        team.tocsin(line.rpartition("tocsin ")[2])
        await team.cluster.advance(5)
        assert team.started == ["orders"]
    assert not applied(team, *jobs)


def pair(report, need, load=f"cron: 0 4 * * *, {NEW_YORK}"):
    return (
        f"job: load, {load}, handler: work, misfire: latest",
        f"job: report, cron: {report}, {NEW_YORK}, handler: work, needs: [{{job: load, {need}}}]",
    )


@pytest.mark.parametrize(
    ("jobs", "day"),
    [
        (pair("0 0 * * *", "offset: 4h"), "2027-11-07"),
        (pair("0 0 * * 0", "offset: 4h"), "2027-11-07"),
        (pair("0 6 * * *", "offset: -26h"), "2027-03-14"),
        (pair("0 6 * * *", "offset: 0s", "cron: 0 11 * * *"), "2027-03-14"),
        (pair("0 0 * * *", "offset: 5h"), None),
        (pair("0 0 * * 3", "offset: 4h"), None),
        (pair("0 4 * * *", "offset: -1d"), None),
        (pair("0 0 * * *", "match: day"), None),
        (pair("0 0 * * *", "match: day", "cron: 0 11 * * *"), None),
        (pair("0 0 * * *", "offset: 4h", f"cron: 0 * * * *, {NEW_YORK}"), "2027-03-14"),
        (pair("0 6 * * *", "offset: -6h", "cron: 0 * * * *"), "2027-03-14"),
        (pair("0 0 * * *", "offset: -1h", f"cron: 0 * * * *, {NEW_YORK}"), None),
        (pair("0 0 * * *", "offset: 0s", "cron: 0 * * * *"), None),
        (pair("0 * * * *", "offset: 4h", f"cron: 0 * * * *, {NEW_YORK}"), None),
    ],
)
async def test_a_need_that_moves_when_the_clocks_change(team, jobs, day):
    await with_history(team, jobs[0])
    found = applied(team, *jobs)
    assert len(found) == bool(day)
    for line in found:
        assert f"its run of {day}" in line
        assert "clocks change" in line
        assert "match: day" in line


@pytest.mark.parametrize(
    ("report", "need", "load", "warns"),
    [
        ("0 21 * * *", "", "2 21 * * *", True),
        ("0 0 * * 1", "", "0 1 * * *", True),
        ("0 21 * * *", "match: day", "2 21 * * *", False),
        ("0 21 * * *", "match: day, offset: -1d", "2 21 * * *", False),
        ("0 21 * * *", "", "0 21 * * *", False),
        ("0 0 * * *", "", "5 * * * *", False),
        ("0 * * * *", "", "0 4 * * *", False),
    ],
)
async def test_a_job_that_is_due_before_its_input(team, report, need, load, warns):
    jobs = pair(report, need, f"cron: {load}, {NEW_YORK}")
    await with_history(team, jobs[0])
    found = applied(team, *jobs)
    assert ["from an earlier day" in line for line in found] == [True] * warns


async def test_after_with_several_jobs_is_explained_when_it_is_set(team):
    text = (
        "[{job: a, handler: work}, {job: b, handler: work}, {job: c, handler: work, after: [a, b]}]"
    )
    for flag in ("--dry-run", ""):
        line = team.tocsin(f"job apply -f - {flag}", text, 1).stderr.splitlines()[0]
        assert "default/c" in line
        assert "does not wait for all" in line
        assert "needs" in line
    text = text.replace("[a, b]", "[a, b], labels: {tocsin.intended: after-each}")
    assert not warnings(team.tocsin("job apply -f -", text))
    for key, code in ("depends_on", 2), ("needs", 1):
        result = team.tocsin("job apply -f -", f"{{job: d, handler: work, {key}: [a, b]}}", code)
        assert "does not wait for all" in result.stderr


@pytest.mark.parametrize("overlap", ["skip", "cancel_running"])
async def test_overlap_has_no_effect_on_runs_that_after_starts(team, overlap):
    (line,) = applied(
        team, "job: a, handler: work", f"job: b, handler: work, after: a, overlap: {overlap}"
    )
    assert f"default/b: overlap {overlap} applies only to scheduled runs" in line
    await team.client.pause_job("b", hold=True)
    for _ in range(5):
        await team.client.trigger("a")
    await team.cluster.advance(5)
    await team.client.resume_job("b")
    await team.cluster.advance(5)
    assert team.started.count("b") == 5


@pytest.mark.parametrize(
    ("keys", "fix"),
    [
        ("params: {python: 3.10}", "'3.10'"),
        ("params: {commit: {default: 4071e23}}", "'4071e23'"),
        ("params: {python: {choices: [3.9, 3.10, 3.11]}}", "'3.10'"),
        ("args: {python: [3.10]}", "'3.10'"),
        ("params: {really_delete: no}", "false"),
        ("args: {a: None}", "null"),
        ("params: {python: '3.10', a: 'False', b: false, c: 1.5, d: 10, e: 1.0, f: 007}", None),
        ("params: {a: {type: number, default: 1.50}, b: {type: boolean, default: False}}", None),
        ("params: {a: {default: 1, minimum: 0.50, description: No}}", None),
        ("args: {a: 1.0e+16, b: 'no'}", None),
    ],
)
async def test_a_value_that_does_not_arrive_as_it_is_written(team, keys, fix):
    found = applied(team, f"job: a, handler: work, {keys}")
    assert [f"write {fix}" in line for line in found] == [True] * bool(fix)
    assert not warnings(team.tocsin("job apply -f -", team.tocsin("job export a").stdout))


@pytest.mark.parametrize(
    ("keys", "fix"), [("params: {really_delete: False}", "false"), ("args: {a: TRUE}", "true")]
)
async def test_a_boolean_that_would_arrive_as_text_is_refused(team, keys, fix):
    assert (
        f"write {fix}"
        in team.tocsin("job apply -f -", f"{{job: a, handler: work, {keys}}}", 1).stderr
    )


async def test_a_parameter_option_that_looks_like_a_boolean(team):
    for command in ("create a --handler work", "update a"):
        (line,) = warnings(team.tocsin(f"job {command} --param really=False"))
        assert "really=false" in line


async def test_merged_times_are_shown(team):
    team.tocsin("job create a --cron @hourly --handler work")
    team.tocsin("job create b --cron '0 12 * * *' --handler work --needs a")
    team.tocsin("job pause --schedule-only a")
    await team.cluster.advance(5 * 3600 + 30)
    assert "starting now: 1 run covering 5 times" in team.tocsin("job resume a").stderr
    await team.cluster.advance(3600)
    assert "succeeded (6 of 6 done; 1 run covering 5 times)" in team.tocsin("job graph b").stdout


async def test_a_resume_counts_separate_runs(team):
    team.tocsin("job create a --cron @hourly --handler work --misfire all --overlap queue_all")
    team.tocsin("job pause --schedule-only a")
    await team.cluster.advance(5 * 3600 + 30)
    assert "starting now: 5 occurrences from the pause" in team.tocsin("job resume a").stderr
    await team.cluster.advance(5)
    assert team.started == ["a"] * 5


async def test_validate_gives_the_same_warnings_without_a_cluster(team):
    text = "[{job: a, every: 1h, handler: h}, {job: b, handler: h, after: a, overlap: skip}]"
    (line,) = warnings(team.tocsin("job validate -f -", text))
    assert [line] == warnings(team.tocsin("job apply -f -", text))


async def test_the_pipeline_guide_processes_every_hour_after_a_pause(team):
    page = (ROOT / "docs/guide/pipelines.md").read_text()
    example = page.partition("# pipeline.yaml\n")[2].partition("```")[0]
    assert not warnings(team.tocsin("job apply -f -", example))
    team.tocsin("job pause --schedule-only ingest orders visits report")
    await team.cluster.advance("50h")
    team.tocsin("job resume ingest orders visits report")
    for job, count in {"ingest": 50, "orders": 2, "visits": 2, "report": 2}.items():
        runs = [run async for run in team.client.list_runs(f"default/{job}")]
        assert [run.covers_count for run in runs] == [1] * count


async def test_apply_job_warns_of_a_bare_name_that_could_mean_two_jobs(team):
    async def found(after):
        return (await team.client.apply_job("billing/b", handler="work", after=after)).job.warnings

    await team.create("a")
    assert not await found("a")
    await team.create("billing/a")
    assert await found("a") == ("it runs after default/a, not billing/a; write the full name",)
    assert not await found("default/a")
    assert not await found("billing/a")


async def test_an_interval_that_starts_now_runs_its_first_time(team, monkeypatch):
    class Clock(datetime):
        @classmethod
        def now(cls, zone):
            return team.cluster.now

    monkeypatch.setattr(relative_times, "datetime", Clock)
    await team.cluster.advance(0.5)
    assert not warnings(team.tocsin("job create a --every 1h --start now --handler work"))
    await team.cluster.advance(10)
    assert team.started == ["a"]


async def test_a_start_that_has_just_passed_is_reported_with_its_fix(team):
    create = f"job create a --every 1h --start {team.cluster.now.isoformat()} --handler work"
    await team.cluster.advance(5)
    (line,) = warnings(team.tocsin(create))
    assert not warnings(team.tocsin(f"{create} --update"))
    team.tocsin(line.partition("run: tocsin ")[2])
    await team.cluster.advance(5)
    assert team.started == ["a"]
