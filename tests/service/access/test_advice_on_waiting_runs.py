"""Commands warn before waiting runs are withheld or start, and their advice works."""

import asyncio
import re

from tests.service.access.test_earlier_runs import JOB, command, state_of
from tests.service.access.test_returning_grants import cancel, site, slip, timer, user  # noqa: F401
from tests.support.access import teams  # noqa: F401
from tests.support.api import until
from tocsin import Client
from tocsin_node.cli._returning import Returning
from tocsin_node.service import _scans
from tocsin_node.shards.backup import namespace

# ruff: noqa: F811


async def test_the_advice_to_release_shows_how_to_review_first(site, user):
    run = await timer(user)
    output = await slip(site, adds_token=True)
    problems = (await site.root.call("GetJob", name=JOB)).job.problems
    (fix,) = (each.advice.check for each in problems if each.cause == "withheld")
    assert fix in output
    assert "by key" in fix
    listed = (await command(site, re.search(r"run list \S+ --state \w+", fix)[0])).stdout
    assert re.search(f"{run.name} .*withheld", listed)
    assert "by key" in (await command(site, "access grant red --release-runs")).stderr
    assert not (await command(site, "access grant red --release-runs")).stderr


async def test_an_apply_reports_an_offboarding_and_why_it_is_not_undone(site, user, tmp_path):
    async def apply(policy, options=""):
        (file := tmp_path / "access.yaml").write_text(f"namespaces: {{{policy}}}")
        return (await command(site, f"access apply -f {file} {options}")).output

    await timer(user)
    assert "offboarding" not in await apply("red: {max_jobs: 5}", "--dry-run")
    assert re.search("offboarding.*red", await apply("other: {}", "--prune --dry-run"))
    for options in "--dry-run", "":
        assert re.search("offboarding.*red.*--reinstate", await apply("red: {}", options))
    assert "offboarding" not in await apply("red: {}")
    before = set(state_of(site).access.tokens)
    await site.user("viewer:red")
    for options in "--dry-run", "", "":
        assert "not reinstated" in await apply("red: {queues: [red]}", f"--reinstate {options}")
    await site.admin.revoke_token(*state_of(site).access.tokens.keys() - before)
    for options in "--dry-run", "":
        output = await apply("red: {queues: [red]}", f"--reinstate {options}")
        assert re.findall("history.*", output) == ["history reinstated"]
    assert await cancel(user) == 1


async def test_a_restore_does_not_call_a_job_with_a_waiting_run_finished(site):
    def plan():
        with Client(credentials=site.cluster.admin_file) as client:
            client.delete_job(JOB, cancel_active_runs=True)
            return Returning(client, saved).jobs()

    state = state_of(site)
    await command(site, f"job create {JOB} --queue red --command true --every 1s --max-runs 1")
    await until(lambda: state.jobs[JOB].finished)
    saved = namespace.of_state(state, "red", "")
    (change,) = (await asyncio.to_thread(plan)).changes
    assert change.detail == "has no scheduled time left, but had unfinished runs"


async def test_the_suggested_sender_allows_commands_if_any_subscription_has_one(site, monkeypatch):
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)
    for name, target, count in ("a", "--destination x", 0), ("b", "-- ls", 1), ("c", "-- ls", 1):
        admin = f"--credentials {site.cluster.admin_file}"
        await command(site, f"{admin} notification create red/{name} --queue red {target}")
        groups = await site.admin.list_problems()
        (fix,) = (str(each.problem.advice) for each in groups if each.problem.cause == "no_sender")
        assert fix.endswith("--queue red" + " --allow-commands" * count)


async def test_a_slow_scan_does_not_report_runs_that_were_released(site, user, monkeypatch):
    async def is_reported():
        return any(each.problem.cause == "withheld" for each in await site.admin.list_problems())

    await timer(user)
    await slip(site, adds_token=True)
    assert await is_reported()
    await command(site, "access grant red --release-runs")
    run, result, answered = _scans.Scans._run, _scans.Scans.result, asyncio.Event()

    async def slow_run(*arguments):
        await answered.wait()
        await run(*arguments)

    async def first_times_out(*arguments):
        monkeypatch.setattr(_scans, "WAIT_S", 30 * answered.is_set())
        found = await result(*arguments)
        answered.set()
        return found

    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)
    monkeypatch.setattr(_scans.Scans, "_run", slow_run)
    monkeypatch.setattr(_scans.Scans, "result", first_times_out)
    assert not await is_reported()
