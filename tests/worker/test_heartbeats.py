"""When a paced worker first renews a new lease."""

import pytest

from tocsin.worker._lease import LeaseTable
from tocsin.worker._link._heartbeats import Heartbeats
from tocsin.worker._pace import Pace


def assigned_at(now, *, ready_in=1.0, duration=30):
    """The last heartbeat was sent at time 0."""
    table = LeaseTable()
    heartbeats = Heartbeats(table)
    heartbeats.next_frame({}, 0)
    heartbeats.pace = Pace(30, 0, 60, 1, ready_in, is_crowded=ready_in is not None)
    [lease] = table.assign([("run", 1)], 1, duration=duration, timeout=60, now=now)
    lease.confirmed = True
    heartbeats.assigned([lease])
    return heartbeats


def test_ready_workers_spread_their_first_renewals_before_silence_is_logged():
    waits = [assigned_at(4).due() - 4 for _ in range(500)]
    assert 2.5 < min(waits) < 3
    assert 4 < max(waits) <= 4.5


def test_later_renewals_are_regular():
    heartbeats = assigned_at(4)
    assert len(heartbeats.next_frame({}, 9).items) == 1
    assert heartbeats.due() == 12.75


@pytest.mark.parametrize("duration", [3, 12, 30])
def test_no_renewal_waits_beyond_a_third_of_the_lease(duration):
    assert assigned_at(8.9, duration=duration).due() == pytest.approx(duration / 3)


@pytest.mark.parametrize(("now", "ready_in"), [(4, None), (9.5, 1.0)])
def test_a_worker_that_is_not_ready_renews_at_once(now, ready_in):
    assert assigned_at(now, ready_in=ready_in).due() <= now


def test_a_hurried_heartbeat_is_not_postponed():
    heartbeats = assigned_at(4)
    heartbeats.hurry()
    assert heartbeats.due() <= 4
