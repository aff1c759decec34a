"""The list through a restore of the cluster or of its jobs, judged by handler calls."""

import asyncio
from collections import Counter

import pytest

from tests.support.recovery_site import at, running
from tocsin import Permanent, Worker

pytestmark = pytest.mark.slow

RESTORED = "may have been done since"
BILL = "pay/bill"


@pytest.fixture
def site():
    """Has billed at 01:00 and 02:00. The first run failed for globex."""

    def work(ctx):
        work = ctx.job, ctx.nominal_time.hour, ctx.part or ""
        site.calls.append((work, ctx.idempotency_key))
        if work in site.failing:
            raise Permanent("card expired")

    with running() as site:
        site.failing = {(BILL, 1, "globex")}
        worker = Worker()
        worker.add_handler("work", work)
        worker.add_handler("each", work, parts=lambda ctx: ["acme", "globex"])
        asyncio.run(site.cluster.serve(worker))
        site.client.apply_job(BILL, handler="each", parts={"listed": True}, cron="0 1,2 * * *")
        site.client.apply_job("pay/report", handler="work", after=[BILL])
        site.advance(at(2, 5))
        site.failing.clear()
        yield site


def listed(site):
    return [(work.job, work.kind, work.parts) for work in site.client.list_undone("pay/")]


def calls_of(site, command, code=0):
    """What a command prints, and the work that it starts."""
    count = len(site.calls)
    output = site(command, code).output
    site.advance(20)
    return output, [work for work, _ in site.calls[count:]]


@pytest.mark.parametrize("suffix", ["", "-paused"])
def test_a_restored_entry_is_repaired_with_its_key_after_a_warning(site, suffix):
    before = listed(site)
    site.restore(at(3), suffix)
    if suffix:
        site("cluster resume --yes")
    site.advance(30)
    assert listed(site) == before == [(BILL, "failed", ("globex",))]
    output, started = calls_of(site, f"job repair {BILL} --no-wait", code=2)
    assert (RESTORED in output, started) == (True, [])
    _, started = calls_of(site, f"job repair {BILL} --yes --no-wait")
    assert started == [(BILL, 1, "globex"), ("pay/report", 1, "")]
    assert len({key for work, key in site.calls if work == started[0]}) == 1
    assert listed(site) == []


def test_only_entries_from_before_the_restore_get_the_warning(site):
    site.restore(at(3), suffix="")
    site.advance(30)
    site(f"job dismiss {BILL}")
    site.failing = {(BILL, 4, "acme")}
    site(f"job update {BILL} --cron '0 4 * * *'")
    site.advance(at(4, 5))
    assert listed(site) == [(BILL, "failed", ("acme",))]
    assert RESTORED not in site(f"job repair {BILL} --dry-run").output


def test_a_time_that_the_lost_cluster_may_have_run_gets_the_warning(site):
    """It enters the list only after the restore."""
    site(f"job dismiss {BILL}")
    site(f"job update {BILL} --cron '0 3 * * *'")
    site.failing = {(BILL, 3, "acme")}
    site.restore(at(5))
    site.advance(600)
    site("cluster resume --yes")
    site.advance(30)
    assert listed(site) == [(BILL, "failed", ("acme",))]
    assert RESTORED in site(f"job repair {BILL} --dry-run").output


def test_jobs_that_return_from_a_backup_keep_their_list(site, tmp_path):
    restore = f"backup restore-jobs {site.backup(tmp_path)} --namespace pay --yes"
    for job in "pay/report", BILL:
        site.client.delete_job(job)
    site.advance(at(3))
    site(restore)
    site(f"{restore} --resume")
    assert listed(site) == [(BILL, "failed", ("globex",))]
    _, started = calls_of(site, "job repair pay/ --yes --no-wait")
    assert started == [(BILL, 1, "globex"), ("pay/report", 1, "")]
    assert len({key for work, key in site.calls if work == started[0]}) == 1


def test_work_that_was_repaired_after_the_backup_does_not_return_with_its_jobs(site, tmp_path):
    restore = f"backup restore-jobs {site.backup(tmp_path)} --namespace pay --yes"
    calls_of(site, f"job repair {BILL} --yes --no-wait")
    for job in "pay/report", BILL:
        site.client.delete_job(job)
    site(restore)
    site(f"{restore} --resume")
    assert listed(site) == []
    assert calls_of(site, "job repair pay/ --yes --no-wait")[1] == []


def test_the_times_between_a_deletion_and_restore_jobs_are_listed(site, tmp_path):
    site(f"job update {BILL} --cron '0 3,4 * * *'")
    site(f"job dismiss {BILL}")
    restore = f"backup restore-jobs {site.backup(tmp_path)} --namespace pay --yes"
    for job in "pay/report", BILL:
        site.client.delete_job(job)
    site.advance(at(4, 30))
    assert "tocsin job list pay/ --undone" in site(restore).output
    site(f"{restore} --resume")
    site.advance(20)
    assert (BILL, "gap", ()) in listed(site)
    _, started = calls_of(site, "job repair pay/ --gap --yes --no-wait")
    parts = (BILL, "acme"), (BILL, "globex"), ("pay/report", "")
    assert Counter(started) == Counter((job, hour, part) for job, part in parts for hour in (3, 4))
    assert listed(site) == []


def test_a_handled_time_is_owed_once_a_person_has_asked_for_it_again(site):
    """The request says that the lost cluster had not done it, and a cancellation does not do it."""
    site(f"job dismiss {BILL}")
    site.client.apply_job("pay/sum", handler="work", cron="0 3 * * *", latest_only=False)
    site.restore(at(5))
    site.advance(30)
    site(f"cluster resume --skip-until {at(4):%FT%TZ} --yes")
    period = f"--from {at(3):%FT%TZ} --to {at(4):%FT%TZ}"
    assert calls_of(site, f"job repair pay/sum {period} --yes --no-wait")[1] == []

    site.client.pause_job("pay/sum")
    site(f"job backfill pay/sum {period} --again --yes")
    site.advance(5)
    site("job backfill pay/sum --cancel")
    site.client.resume_job("pay/sum")
    site.advance(5)
    assert listed(site) == [("pay/sum", "cancelled", ())]
    assert calls_of(site, "job repair pay/sum --yes --no-wait")[1] == [("pay/sum", 3, "")]
    assert listed(site) == []
