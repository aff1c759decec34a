"""`tocsin cluster resume --skip-until`. The backup is from 00:30, and the restore at 05:30."""

from datetime import timedelta

import pytest

from tests.support.recovery_site import at, running
from tocsin import After, At, Calendar, Job, Need, Queue, RateLimit, RetryPolicy, Trigger
from tocsin.errors import InvalidArgument
from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.rules.policies import overlap
from tocsin_node.planning import handled
from tocsin_node.service.jobs import _handled

HOURLY = "0 * * * *"
SKIP = "cluster resume --yes --skip-until 2027-03-01T03:05Z"


@pytest.fixture
def site():
    with running() as found:
        yield found


def finish(site, until=60):
    site(SKIP)
    site.serve()
    site.advance(until)


def hours(site, job):
    """The hours that the handler was asked to process."""
    periods = [range(ctx.covers_from.hour, ctx.covers_to.hour + 1) for ctx in site.ran(job)]
    assert [len(each) for each in periods] == [ctx.covers_count for ctx in site.ran(job)]
    return sorted(hour for each in periods for hour in each)


def ledger(site, job):
    return [(r.from_time.hour, r.to_time.hour, r.reason) for r in site.client.list_occurrences(job)]


@pytest.mark.parametrize("parts", [0, 2])
@pytest.mark.parametrize("misfire", ["LATEST", "ALL", "SKIP"])
def test_only_later_times_run_and_start_dependants(site, misfire, parts):
    site.job("a", HOURLY, misfire_policy=misfire, parts=parts)
    site.job("b", after=[After("a", "ANY")])
    site.restore(at(5, 30))
    finish(site, at(6, 1))
    later = [6] if misfire == "SKIP" else [4, 5, 6]
    assert hours(site, "a") == sorted(later * (parts or 1))
    assert hours(site, "b") == later
    assert ledger(site, "a")[0] == (1, 3, "handled")
    assert site.client.list_occurrences("a")[0].outcome == "SKIPPED"


def test_times_that_leave_the_backlog_during_the_skip_are_skipped_too(site, monkeypatch):
    embedded = site.cluster._embedded
    apply = _handled._Page._apply

    async def apply_and_refill(page, command):
        """An embedded cluster commits at once, which gives its scheduler no turn."""
        is_applied = await apply(page, command)
        await embedded.advance(embedded.wall_ms() + 1_000, while_running=True)
        return is_applied

    monkeypatch.setattr(_handled._Page, "_apply", apply_and_refill)
    monkeypatch.setattr(_handled, "PAGE_MS", 60_000)
    monkeypatch.setattr(overlap, "QUEUE_ALL_MAX", 2)
    site.job("a", "*/30 * * * *", misfire_policy="ALL", overlap_policy="ALLOW", latest_only=False)
    site.restore(at(4, 10))  # Two runs wait, and each one that is skipped makes room for another.
    finish(site, 30)
    assert sorted(ctx.nominal_time for ctx in site.ran("a")) == [at(3, 30), at(4)]


def test_the_plan_shows_dependants_triggers_and_missed_times(site):
    site.job("a", HOURLY)
    site.job("b", after=["a"])
    site.job("c", after=["b"])
    site.job("poll", HOURLY, misfire_policy="SKIP")
    site.client.trigger("c", at=at(2))
    site.restore(at(5, 30))
    plan = site("cluster resume --dry-run")
    assert "can start: default/b, default/c" in plan.stdout
    assert "triggered: 1, may have run" in plan.stdout
    assert "times of default/poll show as missed" in plan.stderr
    assert "JOB:any" in plan.stderr

    index = site.state.index
    plan = site.json(f"{SKIP} --dry-run")
    assert "skip default/a: 3 scheduled times" in site(f"{SKIP} --dry-run").stdout
    assert site.state.index == index
    ((period,),) = (each["periods"] for each in plan["jobs"])
    assert (period["fromTime"], period["timeCount"]) == ("2027-03-01T04:00:00Z", 2)
    assert [each["job"] for each in plan["skipped"]] == ["default/a", "default/c", "default/poll"]
    assert site.json(SKIP)["skipped"] == plan["skipped"]
    assert "nothing is skipped" in site(SKIP).stderr


def test_timers_are_skipped_in_pages_and_one_can_be_retried(site, monkeypatch):
    monkeypatch.setattr(_handled, "PAGE_MS", -1)
    site.job("x/remind", keep_runs=100)
    site.job("x/then", after=[After("x/remind", "ANY")])
    first, *_ = site.client.trigger_many([Trigger("x/remind", at=at(3, 5))] * 45)
    later = site.client.trigger("x/remind", at=at(3, 6), key="k")
    site.restore(at(5, 30))
    finish(site)
    assert [ctx.run for ctx in site.ran("x/remind")] == [later.name]
    site.client.retry_runs([first.name])
    site.advance(1)
    assert len(site.ran("x/remind")) == len(site.ran("x/then")) == 2


def test_a_handled_time_meets_needs_and_runs_again_only_on_request(site):
    site.job("a", HOURLY, misfire_policy="ALL")
    site.job("each", HOURLY, misfire_policy="ALL", needs=[Need("a", on_failure="fail")])
    site.job("sum", "0 4 * * *", needs=["a"])
    site.restore(at(5, 30))
    finish(site)
    assert (hours(site, "each"), hours(site, "sum")) == ([4, 5], [4])
    assert site.client.repair_undone("a", from_time=at(1)).complete
    assert not site.client.backfill("a", at(1)).total_count
    assert site.client.retry_runs(["a/20270301T010000Z"], check=False)[0].reason == "RUN_LAPSED"
    row = site.client.job_grid("a", at(1), at(4), period="hour").rows[0]
    assert [cell.state for cell in row.cells] == [*["handled"] * 3, "succeeded"]
    site.client.backfill("a", at(3), at(3), again=True, downstream=True)
    site.advance(5)
    assert hours(site, "a") == hours(site, "each") == [3, 4, 5]


def test_work_that_the_lost_cluster_cannot_have_done_still_runs(site):
    site.client.create_calendar(Calendar(name="night", crons=["* 1-3 * * *"]))
    site.job("moved", "0 1 * * *", exclusions=["night"], on_excluded="NEXT")
    site.job("input", "0 4 * * *")
    site.job("waits", "0 1 * * *", needs=[Need("input", match="day")])
    site.job("below", "0 1 * * *", needs=["waits"])
    site.job("paused", "0 1 * * *")
    site.client.pause_job("paused", hold=False)
    site.job("stopped/job", "0 1 * * *")
    site.client.pause_queue("stopped", kind="NAMESPACE")
    site.restore(at(5, 30))
    assert "default/waits" in site(f"{SKIP} --dry-run").stderr
    finish(site)
    site.client.resume_job("paused")
    site.client.resume_queue("stopped", kind="NAMESPACE")
    site.advance(5)
    for job in "moved", "waits", "below", "paused", "stopped/job":
        assert hours(site, job) == [1], job


def test_a_retry_is_skipped_only_if_it_was_due(site):
    site.serve()
    runs = []
    for wait in timedelta(hours=1), timedelta(hours=9):
        policy = RetryPolicy(initial_backoff=wait, max_backoff=wait)
        job = site.job(f"j{len(runs)}", retry_policy=policy, payload=Job.json(fail=True))
        runs.append(site.client.trigger(job.name).name)
    site.advance(1)
    site.restore(at(5, 30))
    site(SKIP)
    assert [site.client.get_run(run).state == "CANCELLED" for run in runs] == [True, False]


def test_handled_times_use_up_a_job(site):
    site.job("latest", HOURLY, max_runs=2)
    site.job("skip", HOURLY, max_runs=2, misfire_policy="SKIP")
    site.job("once", schedules=[At(at(1))], must_succeed_within=timedelta(hours=2))
    site.restore(at(5, 30))
    finish(site, at(9))
    assert not site.calls
    assert all(job.finished and not job.alert for job in site.client.list_jobs())


def test_a_time_that_was_missed_before_the_backup_stays_missed(site):
    site.job("a", HOURLY, misfire_policy="SKIP")
    site.restore(at(1, 30), suffix="")
    site.restore(at(5, 30))
    site(SKIP)
    assert ledger(site, "a") == [(1, 1, "misfire"), (2, 3, "handled"), (4, 5, "misfire")]


def test_a_time_after_the_restore_changes_nothing(site):
    site.job("a", HOURLY)
    site.restore(at(2, 30))
    assert "before the restore" in site(SKIP, 2).stderr
    assert site.client.get_queue("default").paused
    for namespace, until in ("", at(1)), ("default/a", at(1)), ("default", None):
        with pytest.raises(InvalidArgument):
            site.client.skip_handled(namespace, until)


@pytest.mark.parametrize("suffix", ["-paused", "-safe-paused"])
def test_it_makes_no_difference_whether_the_times_have_fired(site, suffix):
    site.client.create_calendar(Calendar(name="off", crons=["* 2 * * *"]))
    site.job("plain", HOURLY)
    site.job("excluded", HOURLY, exclusions=["off"], misfire_policy="ALL", max_runs=3)
    site.job("jitter", HOURLY, jitter=timedelta(minutes=29))
    assert jitter_ms("default/jitter", 29 * 60_000) > 0
    site.restore(at(5, 30), suffix)
    site(SKIP.replace("03:05", "03:00"))
    site.serve()
    site.advance(60)
    assert [hours(site, job) for job in ("plain", "excluded", "jitter")] == [[4, 5], [4], [3, 4, 5]]
    assert ledger(site, "excluded")[:3] == [
        (1, 1, "handled"),
        (2, 2, "excluded"),
        (3, 3, "handled"),
    ]


def test_a_handled_time_that_the_ledger_forgets_is_not_repaired(site):
    site.job("a", "0 1 1 * *")
    site.restore(at(5, 30))
    finish(site, "62d")
    assert not site.client.repair_undone("a", from_time=at(1), validate_only=True).run_count
    site.client.trigger_many(["a"] * 25)  # They evict its run.
    site.advance(5)
    plan = site.client.repair_undone("a", from_time=at(1), validate_only=True)
    assert [(step.action, step.time_count) for step in plan.steps] == [("refuse", 1)]


def test_after_safe_mode_no_advice_skips_work_or_restarts_the_job_at_fault(site):
    for name in "odd", "good":
        site.job(name)
        site.client.trigger(name)
    site.restore(at(5, 30), "-safe-paused")
    site("job pause odd --hold")
    plan = site("cluster resume --dry-run")
    assert "run default/good: 1 waiting" in plan.stdout
    assert "keep holding default/odd: 1 waiting" in plan.stdout
    assert "Do not skip after tocsin backup extract" in plan.stderr
    site("cluster resume --yes")
    (held,) = (each.problem for each in site.client.list_problems() if each.problem.cause == "held")
    assert (
        str(held.advice)
        == "once the reason for the pause is gone, run: tocsin job resume default/odd"
    )


STOPS = {
    "hold": lambda client: client.pause_job("x/a", hold=True, until=at(4)),
    "namespace": lambda client: client.pause_queue("x", kind="NAMESPACE", until=at(4)),
    "queue": lambda client: client.pause_queue("q", until=at(6)),
    "rate": lambda client: client.set_queue(Queue(name="q", rate_limit=RateLimit(1))),
}


@pytest.mark.parametrize("stop", STOPS)
def test_work_that_was_stopped_runs_even_if_the_pause_has_ended(site, stop):
    site.job("x/a", HOURLY, queue="q")
    timer = site.client.trigger("x/a", at=at(2))
    STOPS[stop](site.client)
    site.restore(at(5, 30))
    assert "do not skip x/a: " in site(f"{SKIP} --dry-run").stdout
    done = site.json(SKIP)
    assert (done["skipped"], list(done["notSkipped"])) == ([], ["x/a"])
    assert site.client.get_run(timer.name).state == "PENDING"
    assert "handled" not in [reason for *_, reason in ledger(site, "x/a")]


@pytest.mark.parametrize("misfire", ["ALL", "LATEST"])
@pytest.mark.parametrize("stop", ["hold", "namespace"])
def test_a_stopped_after_job_gets_the_runs_of_handled_times(site, stop, misfire):
    site.job("fetch", HOURLY, misfire_policy=misfire, overlap_policy="QUEUE_ALL")
    site.job("clean", after=["fetch"])
    site.job("x/a", after=["default/clean"])
    site.job("x/then", after=["x/a"])
    site.job("x/rescue", after=[After("default/clean", "FAILURE")])
    STOPS[stop](site.client)
    site.restore(at(5, 30))
    assert "of stopped jobs that run after it" in site(f"{SKIP} --dry-run").stdout
    site.client.skip_handled("default", at(3, 5))  # The command repeats this.
    finish(site)
    assert hours(site, "fetch") == hours(site, "clean") == [4, 5]
    assert hours(site, "x/a") == hours(site, "x/then") == [1, 2, 3, 4, 5]
    assert not site.ran("x/rescue")


def test_a_time_that_cannot_be_passed_on_is_not_handled(site, monkeypatch):
    monkeypatch.setattr(handled, "PASSED_ON_MAX", 1)
    site.job("wide", HOURLY)
    site.job("missed", HOURLY, misfire_policy="SKIP")
    for name in "b", "c":
        site.job(name, after=["wide", "missed"])
        site.client.pause_job(name, hold=True)
    site.restore(at(5, 30))
    assert list(site.json(SKIP)["notSkipped"]) == ["default/missed", "default/wide"]
    site.serve()
    site.client.repair_undone("missed", from_time=at(1))
    site.advance(60)
    assert hours(site, "wide") == hours(site, "missed") == [1, 2, 3, 4, 5]


def test_a_skipped_after_run_shows_as_handled(site):
    site.serve()
    site.job("a", "45 0 * * *")
    site.job("b", after=["a"], queue="unserved", keep_runs=1)
    site.advance(at(0, 50))
    site.restore(at(5, 30))
    site(SKIP)
    site.client.cancel_runs([site.client.trigger("b").name])  # This evicts the skipped run.
    rows = site.client.job_grid("a", at(0), at(0, 59), period="hour").rows
    assert [row.cells[0].state for row in rows] == ["succeeded", "handled"]
    assert not site.client.repair_undone("a", from_time=at(0), validate_only=True).run_count


@pytest.mark.parametrize("backup", [at(0, 50), at(1, 10)])
def test_a_time_whose_input_had_failed_stays_blocked(site, backup):
    site.serve()
    once = RetryPolicy(max_attempts=1)
    site.job("ingest", "45 0 * * *", payload=Job.json(fail=True), retry_policy=once)
    site.job("report", "0 1 * * *", needs=["ingest"])
    site.job("below", "0 2 * * *", needs=["report"])
    site.job("invoice", "0 5 * * *", needs=["below"])
    site.advance(backup)
    site.restore(at(5, 30))
    plan = site(f"{SKIP} --dry-run").stdout
    assert "do not skip default/report: it waits for default/ingest" in plan
    site(SKIP)
    site.advance(60)
    assert [ctx.job for ctx, _ in site.calls] == ["default/ingest"]
    site.job("ingest", "45 0 * * *")
    site.client.repair_undone("ingest", from_time=at(0))
    site.advance(60)
    assert [hours(site, job) for job in ("report", "below", "invoice")] == [[1], [2], [5]]


def test_an_old_failure_blocks_no_later_time(site):
    site.serve()
    once = RetryPolicy(max_attempts=1)
    site.job("a", "40 * * * *", payload=Job.json(fail=True), retry_policy=once)
    site.advance(at(1, 1))
    site.job("a", "40 * * * *")
    site.job("b", "50 * * * *", needs=["a"], misfire_policy="ALL")
    site.restore(at(5, 30))
    site(SKIP)
    assert ledger(site, "b")[0] == (1, 2, "handled")


def test_a_time_before_the_backup_skips_nothing(site):
    site.job("a", HOURLY)
    site.advance(at(4, 10))
    site.restore(at(5, 30))
    done = site.json(SKIP)
    assert not done["skipped"]
    assert "2027-03-01T04:" in done["notSkipped"]["default/a"]
    site.serve()
    site.advance(60)
    assert hours(site, "a") == [1, 2, 3, 4, 5]


def test_the_plan_counts_the_timers_and_runs_that_it_cancels(site):
    site.job("a")
    site.client.trigger_many(["a", *[Trigger("a", at=at(2))] * 2])
    site.restore(at(5, 30))
    assert "skip default/a: 3 runs (2 timers)" in site(f"{SKIP} --dry-run").stdout


def test_a_covered_success_does_not_hide_handled_times_in_the_grid(site):
    site.job("a", "0 1-5 * * *")
    site.restore(at(5, 30))
    finish(site)
    (cell,) = site.client.job_grid("a", at(0), at(6), period="day").rows[0].cells
    assert (cell.state, cell.succeeded_count) == ("handled", 2)
