"""When a worker asks about a lease that the leader has not confirmed."""

from types import SimpleNamespace

import pytest

from tocsin.v1.worker_pb2 import Welcome
from tocsin.worker._heartbeats import Heartbeats
from tocsin.worker._lease import LeaseTable
from tocsin.worker._pace import Pace

PACE = Pace(interval=30, return_after=0, fleet_return=0, membership_index=0)


@pytest.mark.parametrize(
    ("pace", "sends_confirmations", "due"),
    [(None, True, 0.25), (PACE, True, 0.8), (None, False, 0), (PACE, False, 0)],
)
def test_a_large_fleet_waits_longer_only_if_confirmations_are_sent(pace, sends_confirmations, due):
    heartbeats = Heartbeats(LeaseTable())
    heartbeats.welcomed(Welcome(sends_confirmations=sends_confirmations), 0)
    heartbeats.pace = pace
    heartbeats.next_frame({}, 0)
    lease = SimpleNamespace(duration=30, received=0, confirmed=False, finished=False, dropped=False)
    heartbeats.assigned([lease])
    assert heartbeats.due() == due
