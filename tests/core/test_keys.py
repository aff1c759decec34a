"""The limit of a concurrency key when a job leaves the key."""

import pytest
from msgspec.structs import replace

from tocsin_node.core import command as c
from tocsin_node.core.result import Reason


@pytest.mark.parametrize("how", ["edited", "deleted"])
def test_a_leased_run_keeps_its_limit_on_a_key_that_its_job_has_left(m, how):
    job = m.create("a/alone", every_s=0, concurrency_key="k", max_concurrent_per_key=1)
    m.create("a/shared", every_s=0, concurrency_key="k", max_concurrent_per_key=3)
    leased, waiting = m.trigger("a/alone").name, m.trigger("a/shared").name
    token = m.grant(leased)
    if how == "deleted":
        m.done(c.DeleteJob(m.request(), job.name, 0, cancel_active=True))
    else:
        spec = replace(job.spec, concurrency_key="other")
        plan = c.Plan(job.mark_time_ms, job.next_time_ms, job.due_time_ms)
        seen = job.uid, job.version, job.mark_time_ms
        m.done(c.UpdateJob(m.request(), job.name, *seen, spec, (), plan))

    assert m.refused(c.Grant(waiting, "w2", "w2")) is Reason.BLOCKED
    m.succeed(leased, token)
    m.grant(waiting)
