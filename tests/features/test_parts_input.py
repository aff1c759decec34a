"""The parts of a run get its trigger's input, and belong to that run alone."""

import pytest

from tests.support.bounds import lowered
from tests.support.machine import NAME, Machine
from tests.support.recovery_site import running
from tests.support.transfers import copy, empty_like, install
from tocsin import Job, Param, RetryPolicy
from tocsin_node.core import command as c
from tocsin_node.core.model import DAY_MS, FanOut, Overlap
from tocsin_node.core.snapshot import restore, snapshot

ONCE = {"parts": 2, "retry_policy": RetryPolicy(max_attempts=1)}


def regions(site):
    site.advance(5)
    return [given.get("region") for _, given in site.calls]


@pytest.mark.parametrize("default", ["us", None])
def test_retried_parts_get_an_argument_that_became_a_parameter(default):
    with running() as site:
        site.serve()
        site.job("export", payload=Job.json(fail=True), **ONCE)
        run = site.client.trigger("export", args={"region": "eu"})
        site.advance(5)
        site.calls.clear()
        site.job("export", params=[Param("region", default=default)], **ONCE)
        site.client.retry_runs([run.name], current_definition=True)
        assert regions(site) == ["eu", "eu"]


@pytest.mark.parametrize(("choices", "expected"), [((), ["eu", "eu"]), (("us",), [])])
def test_moved_parts_get_the_argument_or_stay_where_they_are(choices, expected):
    with running() as site:
        site.serve()
        site.job("export", queue="gone", **ONCE)
        site.client.trigger("export", args={"region": "eu"})
        site.advance(5)
        site.job("export", params=[Param("region", default="us", choices=choices)], **ONCE)
        assert regions(site) == expected


def test_a_snapshot_and_a_move_keep_the_children_of_an_evicted_parent_apart():
    m = Machine()
    m.done(c.UseSchema(c.SCHEMA))
    m.create(every_s=0, overlap=Overlap.ALLOW, fan_out=FanOut(30), keep_runs=1)
    first = c.TriggerJob(m.request(), NAME, None)
    m.limits(request_retention_ms=1)
    parent = m.done(first).name
    m.done(c.AdvanceParent(parent))
    for child in list(m.state.families.children[parent]):
        m.succeed(child, m.grant(child))
    m.now_ms += DAY_MS
    with lowered({"store.state.RUNS_DROPPED_MAX": 2}):
        m.done(c.CancelRuns(m.request(), (m.trigger().name,), ""))
        assert parent not in m.state.runs
        assert m.done(first).name == parent
    assert list(m.state.families.orphans) == [parent]
    assert list(restore(snapshot(m.state)).families.orphans) == [parent]
    target = empty_like(m.state)
    with lowered({"store.state.RUNS_DROPPED_MAX": 2}):
        copy(m.state, target, ("default",))
        install(target, ("default",))
    assert list(target.families.orphans) == [parent]
