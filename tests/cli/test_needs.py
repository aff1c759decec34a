"""`needs` in job files and on the command line."""

from datetime import timedelta

import pytest

from tocsin import Need
from tocsin._specs.errors import SpecError
from tocsin._specs.values import NEED


@pytest.mark.parametrize(
    ("text", "need"),
    [
        ("a", Need("a")),
        ("t/a:only=last,offset=-1d", Need("t/a", only="last", offset=timedelta(days=-1))),
        ("a:if_skipped=ignore,on_failure=fail", Need("a", if_skipped="ignore", on_failure="fail")),
    ],
)
def test_a_need_is_written_as_it_is_read(text, need):
    assert (NEED.parse(text), NEED.write(need)) == (need, text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b", "expected one job"),
        ("a:success", "unknown option 'success'"),
        ("a:only=first", "expected all or last"),
        ("a:offset=soon", "soon"),
    ],
)
def test_a_wrong_need_says_what_is_expected(text, message):
    with pytest.raises(SpecError, match=message):
        NEED.parse(text)


FILE = """\
job: team/report
cron: 0 0 * * *
handler: work
needs:
  - ingest
  - {job: rates, only: last, offset: -1d}
needs_timeout: 2h
---
job: team/ingest
cron: 0 * * * *
handler: work
---
job: team/rates
cron: 0 0 * * *
handler: work
"""


async def test_a_file_is_applied_in_order_and_its_export_changes_nothing(team):
    team.tocsin("job apply -f - --dry-run", FILE)
    team.tocsin("job apply -f -", FILE)
    job = await team.client.get_job("team/report")
    rates = Need("team/rates", only="last", offset=timedelta(days=-1))
    assert (job.needs, job.needs_timeout) == ((Need("team/ingest"), rates), timedelta(hours=2))
    team.tocsin("job diff -f -", FILE)
    team.tocsin("job diff -f -", team.tocsin("job export team/report").stdout)
    assert "team/rates:only=last,offset=-1d" in team.tocsin("job get team/report").stdout
    pairs = team.tocsin("job preview team/report -n 1").stdout
    assert "team/ingest from 2027-01-01 01:00:00Z to 2027-01-02 00:00:00Z" in pairs
    assert "team/rates at 2027-01-01 00:00:00Z" in pairs


async def test_needs_are_added_to_a_job_backfilled_and_removed(team):
    for name in ("a", "b"):
        team.tocsin(f"job create {name} --cron @daily --handler work")
    team.tocsin("job update b --needs a")
    plan = team.tocsin("job backfill a --from 2026-12-30 --again --downstream").stderr
    assert "plan: default/b: 3 occurrences, 2026-12-30 00:00:00Z to 2027-01-01 00:00:00Z" in plan
    await team.cluster.advance(5)
    assert sorted(team.started) == ["a"] * 3 + ["b"] * 3
    team.tocsin("job update b --unset needs")
    assert not (await team.client.get_job("b")).needs


async def test_a_trigger_says_that_it_bypasses_the_needs(team):
    team.tocsin("job create a --cron @daily --handler work")
    team.tocsin("job create b --cron @daily --handler work --needs a")
    assert "does not wait for default/a" in team.tocsin("job trigger b").stderr
    assert team.tocsin("job trigger a").stderr == ""


async def test_a_backfill_explains_why_an_interval_has_no_earlier_times(team):
    team.tocsin("job create a --every 1h --handler work")
    backfill = "job backfill a --from 2026-12-31 --again --dry-run"
    assert "counts from the job's creation" in team.tocsin(backfill).stdout
    team.tocsin("job update a --every 1h --start 2026-12-31T00:00Z")
    assert "would run 31 occurrences" in team.tocsin(backfill).stdout


async def test_unmet_needs_do_not_pause_a_job(team):
    team.tocsin("job create a --cron @hourly --handler work --max-attempts 1")
    options = "--needs a:on_failure=fail --pause-after-failures 1"
    team.tocsin(f"job create b --cron @hourly --handler work {options}")
    team.failing.add("a")
    await team.cluster.advance(3_605)
    assert (await team.client.get_run("b/20270101T070000Z")).state == "FAILED"
    assert not (await team.client.get_job("b")).paused


async def test_deleting_a_needed_job_says_what_happens_to_the_other(team):
    team.tocsin("job create a --cron @daily --handler work")
    team.tocsin("job create b --cron @daily --handler work --needs a")
    team.tocsin("job create c --handler work --after a")
    assert team.tocsin("job delete a --yes").stderr.splitlines()[:2] == [
        "warning: each run of default/b will wait for a and then fail; remove that need",
        "warning: a will no longer trigger default/c",
    ]


async def test_pruning_warns_about_a_job_of_another_namespace_that_needs_it(team):
    team.tocsin("job apply -f -", FILE)
    team.tocsin("job create other/mail --cron @daily --handler work --needs team/report")
    kept = FILE.partition("---\n")[2]
    result = team.tocsin("job apply -f - --prune --namespace team --dry-run", kept)
    assert "warning: this deploy removes team/report, but other/mail runs after it" in result.stderr
