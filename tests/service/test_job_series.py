"""Which jobs get a series, with which labels, and how the series are shared (paging.md)."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from tests.support.api import config
from tests.support.recovery_site import at, running
from tests.support.timeline import FOREVER, Does, Timeline, ms
from tests.support.waiting import until
from tocsin import Permanent, Snooze, Worker
from tocsin_node.config import ConfigError
from tocsin_node.core import command as c
from tocsin_node.core.model import Overlap, RetryPolicy
from tocsin_node.service._problem import Problem
from tocsin_node.service.problems import shares
from tocsin_node.service.problems.scan import ProblemScan

A, OFTEN = "default/a", "*/5 * * * *"
FAIL, ONCE = Does(1, "fail"), RetryPolicy(1)


@pytest.fixture
def t():
    return Timeline()


@pytest.fixture
def site():
    with running() as site:
        site.serve()
        yield site


def steps(t):
    return list(ProblemScan(t.state, t.now_ms, t.fleet.serving).steps([list(t.state.jobs)]))


def problems(t, minute):
    t.until(minute)
    return [(each.kind, each.cause) for each in steps(t) if each]


def exported(site):
    embedded = site.cluster._embedded
    families = asyncio.run(embedded.call(embedded._leader()._services.job_series.compute()))
    return [family.samples for family in families]


def causes(site):
    named, *_ = exported(site)
    return sorted(each.labels["cause"] for each in named)


def test_a_hung_job_keeps_its_kind_when_its_leader_and_cause_change(t):
    t.job(A, OFTEN)
    t.until(19)
    t.handlers[A] = FOREVER
    assert problems(t, 49) == []
    assert problems(t, 51) == [("blocked", "held_up")]
    t.fail_over(outage=5)
    t.worker.queues = ()
    assert problems(t, 56) == [("blocked", "no_worker")]


def test_a_missing_worker_counts_once_a_run_waits(t):
    t.job(A, "30 * * * *", queue="empty")
    t.send(A, delay_ms=ms(60))
    assert problems(t, 29) == []
    assert problems(t, 30.9) == []
    assert problems(t, 31) == [("blocked", "no_worker")]


@pytest.mark.parametrize("overlap", list(Overlap))
def test_a_new_run_does_not_hide_older_undone_work(t, overlap):
    t.job(A, OFTEN, queue="empty", overlap=overlap)
    for minute in 2, 5.1, 10.1, 60.1:
        assert problems(t, minute) == [("blocked", "no_worker")]


def test_a_scheduled_job_is_undone_until_it_succeeds_or_is_dismissed(t):
    t.job(A, OFTEN, FAIL, retry=ONCE)
    assert undone_count(t, 2) == 1
    t.done(c.DismissFailures(t.request(), A, None, None))
    assert undone_count(t, 3) == 0
    assert undone_count(t, 7) == 1
    t.handlers[A] = 1
    assert undone_count(t, 10.5) == 1
    assert undone_count(t, 12) == 0


def test_another_success_does_not_settle_a_failed_triggered_run(t):
    t.job(A, does=FAIL, retry=ONCE)
    t.send(A)
    t.until(2)
    t.handlers[A] = 1
    t.send(A)
    assert undone_count(t, 4) == 1
    t.done(c.DismissFailures(t.request(), A, None, None))
    assert undone_count(t, 5) == 0


def undone(t, minute):
    t.until(minute)
    found = ProblemScan(t.state, t.now_ms, t.fleet.serving).undone()
    return [(each.undone_count, each.news_ms) for each in found if each]


def undone_count(t, minute):
    return sum(count for count, _ in undone(t, minute))


def test_a_failed_time_pages_through_later_successes_and_a_failover_until_it_is_dismissed(t):
    t.job(A, OFTEN, FAIL, retry=ONCE, overlap=Overlap.QUEUE_ALL)
    ((count, first_ms),) = undone(t, 2)
    assert (count, undone(t, 7)) == (1, [(2, first_ms + ms(5))])
    t.handlers[A] = 1
    t.until(13)
    t.fail_over(outage=1)
    assert (undone(t, 22), problems(t, 22)) == ([(2, first_ms + ms(5))], [])
    t.done(c.DismissFailures(t.request(), A, None, None))
    assert undone(t, 23) == []


def test_a_latest_only_job_that_keeps_failing_is_news_once_an_hour(t):
    t.job(A, OFTEN, FAIL, retry=ONCE)
    ((_, first_ms),) = undone(t, 2)
    assert undone(t, 57) == [(1, first_ms)]
    assert undone(t, 62) == [(1, first_ms + ms(60))]
    t.handlers[A] = 1
    assert undone(t, 67) == []


def test_each_failed_trigger_is_news(t):
    t.job(A, does=FAIL, retry=ONCE)
    t.send(A)
    ((_, first_ms),) = undone(t, 2)
    t.send(A)
    ((count, second_ms),) = undone(t, 4)
    assert (count, second_ms > first_ms) == (2, True)


def test_a_running_run_is_overdue_until_it_ends(t):
    t.job(A, does=10, finish_within_ms=ms(5))
    run = t.send(A)
    assert problems(t, 4) == []
    t.until(6)
    t.done(c.RaiseOverdue(run))
    assert problems(t, 7) == [("overdue", "finish_within")]
    assert problems(t, 11) == []


def test_a_job_that_cannot_be_planned_is_blocked(t):
    t.job(A, OFTEN)
    t.state.alerts.plan_failed(t.state.jobs[A], "unknown zone", t.now_ms)
    assert [(each.kind, each.cause) for each in steps(t) if each] == [("blocked", "planning")]


def test_healthy_jobs_add_no_step_to_a_scan(t):
    counts = []
    for minute, job_count in (3, 3), (8, 50):
        for number in range(job_count):
            t.job(f"team{minute}/j{number}", OFTEN)
        assert problems(t, minute) == []
        counts.append(len(steps(t)))
    assert counts[0] == counts[1]


def test_a_silent_pause_hides_problems_and_a_deletion_ends_them(site):
    site("job create a --cron '0 1 * * *' --command true --must-succeed-within 40m")
    site.advance(at(1, 20))
    assert causes(site) == ["must_succeed_within", "no_worker"]
    site("queue pause default --until 2027-03-01T02:20:00Z --silent")
    assert causes(site) == []
    site.advance(at(2, 40))
    assert causes(site) == ["must_succeed_within", "no_worker"]
    site("job delete a --yes --cancel-running")
    assert causes(site) == []


def test_a_restart_of_a_quiet_cluster_does_not_unblock_a_job(site):
    def wait(ctx):
        raise Snooze("20h")

    worker = Worker()
    worker.add_handler("wait", wait)
    asyncio.run(site.cluster.serve(worker))
    site("job create a --cron '0 1 * * *' --handler wait")
    site.advance(at(9))
    assert causes(site) == ["blocked"]
    index = site.state.index
    site.advance(at(9, 5))
    assert (causes(site), site.state.index) == (["blocked"], index)
    site.restart(at(9, 10))
    until(lambda: site.advance(1) or causes(site) != ["no_worker"])
    assert causes(site) == ["blocked"]


def test_a_scan_is_incomplete_while_workers_are_expected_back(site):
    assert exported(site)[-1][0].value == 1
    site.cluster._embedded._leader().group.dispatcher.sessions.returns.expect_unknown(0)
    assert exported(site)[-1][0].value == 0


def test_jobs_beyond_the_limit_are_counted(site, monkeypatch):
    monkeypatch.setattr(shares, "SHARE_MAX", 1)
    for name in "big/c", "big/a", "big/b", "small/a":
        site.job(name, queue="empty")
        site.client.trigger(name)
    site.advance(61)
    named, (omitted,), *_ = exported(site)
    assert [each.labels["tocsin_job"] for each in named] == ["big/a", "small/a"]
    assert (omitted.labels, omitted.value) == ({"tocsin_namespace": "big", "kind": "blocked"}, 2)


@pytest.mark.parametrize("has_report", [False, True])
def test_the_next_night_does_not_end_the_page_for_a_failed_customer(site, has_report):
    worker, billed = Worker(app="pay"), []

    def customers():
        return ["acme", "globex"]

    @worker.job("bill", cron="0 * * * *", misfire="all", overlap="queue_all", parts=customers)
    def bill(ctx):
        if (ctx.nominal_time.hour, ctx.part) == (1, "globex"):
            raise Permanent("card expired")
        billed.append((ctx.nominal_time.hour, ctx.part))

    def report(ctx):
        pass

    if has_report:
        worker.job("report", after="bill")(report)
    asyncio.run(site.cluster.serve(worker))
    worker.sync()
    site.advance(at(2, 5))
    assert sorted(billed) == [(1, "acme"), (2, "acme"), (2, "globex")]
    assert causes(site) == ["undone"]


def test_undone_work_has_its_own_budget_and_obeys_a_silent_pause(site, monkeypatch):
    def fail(ctx):
        raise Permanent("no")

    monkeypatch.setattr(shares, "SERIES_MAX", 1)
    worker = Worker()
    worker.add_handler("fail", fail)
    asyncio.run(site.cluster.serve(worker))
    site("job create a --handler fail")
    site.client.trigger_many(["a", "a"])
    site.advance(5)
    named, omitted, (count,), *_ = exported(site)
    assert (sorted(each.labels["kind"] for each in named), omitted) == (["undone"], [])
    assert (count.labels["tocsin_job"], count.value) == (A, 2)
    site("job pause --schedule-only a --until 2027-03-01T09:00:00Z --silent")
    assert causes(site) == []


@pytest.mark.parametrize(
    ("most", "expected"),
    [
        (1_000, [("a", 1, 1), ("a", 100, 300), ("b", 40, 40), ("c", 2, 2)]),
        (23, [("a", 1, 1), ("a", 10, 300), ("b", 10, 40), ("c", 2, 2)]),
        (22, [("a", 1, 1), ("a", 9, 300), ("b", 9, 40), ("c", 2, 2)]),
        (2, [("a", 1, 1), ("a", 1, 300), ("", 0, 42)]),
    ],
)
def test_the_largest_shares_shrink_first_in_any_order(monkeypatch, most, expected):
    monkeypatch.setattr(shares, "SERIES_MAX", most)
    needs = ("a", "blocked", 1), ("a", "overdue", 300), ("b", "overdue", 40), ("c", "overdue", 2)
    found = [
        Problem(SimpleNamespace(name=f"{team}/{number:03}"), kind, "")
        for team, kind, count in needs
        for number in range(count)
    ]
    random.Random(most).shuffle(found)
    divider = shares.Shares()
    for problem in found:
        divider.add(problem)
    divided = list(divider.divided())
    assert [(each.namespace, len(each.named), each.count) for each in divided] == expected
    for share in divided:
        assert [int(each.job.name[2:]) for each in share.named] == list(range(len(share.named)))


@pytest.mark.parametrize(
    ("labels", "words"),
    [
        ("owner", "a list of at most 10"),
        (list("abcdefghijk"), "a list of at most 10"),
        (["a=b"], "without spaces or ="),
        ([""], "1 to 63"),
        ([["a"]], "1 to 63"),
        (["on-call", "on.call"], "both become label_on_call"),
    ],
)
def test_bad_job_labels_are_refused(tmp_path, labels, words):
    with pytest.raises(ConfigError, match=rf"metrics\.job_labels.*{words}"):
        config(tmp_path, more=f"metrics: {{job_labels: {labels}}}")
