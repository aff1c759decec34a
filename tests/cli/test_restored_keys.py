"""Work that returns from a backup keeps the idempotency key that a handler derived for it."""

import pytest

from tests.cli.test_restore_jobs import back_up, delete_all
from tests.support.recovery_site import at, running
from tocsin import Trigger

WORK_ID = "0f" * 16


@pytest.fixture
def site():
    with running() as found:
        yield found


def keys(site, job):
    return [ctx.idempotency_key for ctx in site.ran(job)]


@pytest.mark.parametrize("key", [None, "order-7"])
def test_a_restored_timer_keeps_its_key(site, tmp_path, key):
    site.job("alpha/remind")
    timer = Trigger("alpha/remind", at=at(2), key=key, work_id=WORK_ID)
    (before,) = site.client.trigger_many([timer])
    restore = back_up(site, tmp_path)
    delete_all(site)
    site.advance(5)
    site(restore)
    site(f"{restore} --timers")
    site(f"{restore} --resume")
    site.serve()
    site.advance(at(3))
    assert keys(site, "alpha/remind") == [before.idempotency_key]


def test_the_follower_of_a_skipped_run_has_the_key_that_the_lost_cluster_gave_it(site):
    site.job("a")
    site.job("b", after=["a"])
    site.job("c", after=["b"])
    site.client.pause_job("c")
    site.client.trigger_many([Trigger("a", at=at(2), work_id=WORK_ID)])
    site.restore(at(5, 30))
    site("cluster resume --yes --skip-until 2027-03-01T03:05Z")
    site.client.resume_job("c")
    site.serve()
    site.advance(60)
    assert (len(keys(site, "a")), len(keys(site, "c"))) == (0, 1)
    site.client.trigger_many([Trigger("a", work_id=WORK_ID)])
    site.advance(60)
    first, second = keys(site, "c")
    assert first == second
