"""A released run returns its permit, and a rate limit still bounds the handlers' starts."""

import random

import pytest

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core import schemas
from tocsin_node.core.model import Overlap, ScopeKind
from tocsin_node.core.result import Applied

HOUR_MS = 3_600_000


def limited(kind=ScopeKind.QUEUE, *, interval_ms=HOUR_MS, burst=1, schema=schemas.RETURNED_PERMITS):
    m = Machine()
    m.done(c.UseSchema(schema))
    job = m.create(every_s=0, overlap=Overlap.ALLOW)
    set_rate(m, kind, job, interval_ms, burst)
    return m


def set_rate(m, kind, job, interval_ms, burst):
    name = job.template.queue if kind is ScopeKind.QUEUE else job.name.partition("/")[0]
    rate = {"rate_runs": 1, "rate_interval_ms": interval_ms, "burst": burst}
    m.done(c.SetGate(m.request(), kind, name, 0, max_held=0, **rate))


def try_grant(m, run):
    """The lease's token, or None if the rate refuses the run."""
    result = m.one(c.Grant(run, "w1", "w1"))
    return m.state.runs[run].last_token if isinstance(result, Applied) else None


@pytest.mark.parametrize("withdrawn", [False, True])
@pytest.mark.parametrize("kind", [ScopeKind.QUEUE, ScopeKind.NAMESPACE])
def test_a_released_run_leaves_its_permit_to_the_next(kind, withdrawn):
    m = limited(kind)
    released, second, third = (m.trigger().name for _ in range(3))
    token = m.grant(released)
    m.now_ms += 1_000
    m.done(c.Release(released, token, "busy", withdrawn))
    assert try_grant(m, second)
    assert not try_grant(m, third)


def test_before_schema_12_the_permit_is_spent():
    m = limited(schema=11)
    run = m.trigger().name
    m.done(c.Release(run, m.grant(run), "busy"))
    assert not try_grant(m, run)


def test_a_grant_from_before_the_limit_has_no_permit_to_return():
    m = Machine()
    m.done(c.UseSchema(schemas.RETURNED_PERMITS))
    job = m.create(every_s=0, overlap=Overlap.ALLOW)
    early, late = m.trigger().name, m.trigger().name
    token = m.grant(early)
    set_rate(m, ScopeKind.QUEUE, job, HOUR_MS, 1)
    m.grant(late)
    m.done(c.Release(early, token, "busy"))
    assert not try_grant(m, early)


@pytest.mark.parametrize("seed", range(10))
def test_the_starts_keep_to_the_rate_whenever_other_runs_are_released(seed):
    rng = random.Random(seed)
    interval_ms, burst = 1_000, rng.choice((1, 2, 5))
    m = limited(interval_ms=interval_ms, burst=burst)
    starts_ms, unstarted = [], []
    for _ in range(200):
        m.now_ms += rng.choice((0, 0, 0, 100, 700, 6_000))
        if unstarted and rng.random() < 0.3:
            m.done(c.Release(*unstarted.pop(rng.randrange(len(unstarted))), "busy"))
        run = m.trigger().name
        token = try_grant(m, run)
        if token and rng.random() < 0.5:
            unstarted.append((run, token))
        elif token:
            starts_ms.append(m.state.time_ms)
    assert len(starts_ms) > 10
    for first, first_ms in enumerate(starts_ms):
        for count, last_ms in enumerate(starts_ms[first:], start=1):
            assert count <= burst + (last_ms - first_ms) / interval_ms
