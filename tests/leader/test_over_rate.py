"""Backlogs that are too large to read, and are judged by a sample."""

import pytest

from tests.support.timeline import HOUR, Timeline, ms
from tocsin_node.core import command as c
from tocsin_node.core.model import Overlap, Param
from tocsin_node.leader.blocked import over_rate

JOB = "default/push"


@pytest.mark.slow
@pytest.mark.parametrize("keys", [1, 2, 50])
@pytest.mark.parametrize(("per_hour", "is_reported"), [(40, False), (200, True)])
def test_a_sample_tells_growth_from_a_campaign(monkeypatch, keys, per_hour, is_reported):
    """Each key has a campaign of 100 runs, and then steady arrivals. Its rate is 60 an hour."""
    monkeypatch.setattr(over_rate, "RUNS_READ", 150 + 2 * keys)
    t = Timeline()
    key = {"concurrency_key": "shop-{{param.shop}}", "max_concurrent_per_key": 2}
    params = (Param("shop", "INTEGER"),)
    t.job(JOB, rate="1/1m", overlap=Overlap.ALLOW, params=params, **key)
    job = t.state.jobs[JOB]

    def send(count):
        for shop in list(range(keys)) * count:
            params = b'{"shop":%d}' % shop
            t.done(c.TriggerJob(t.request(), JOB, None, params=params, version=job.version))

    send(100)
    for _ in range(8):
        t.now_ms += ms(HOUR / 4)
        send(per_hour // 4)
    assert (over_rate.of(t.state, job, t.now_ms) is not None) == is_reported
