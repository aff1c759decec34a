"""A reply is built after its log entry, when an edit may already have reached its run."""

from msgspec.structs import replace

from tests.support import following
from tests.support.shard_machines import new_machine
from tocsin_node.core import command as c
from tocsin_node.planning import planner
from tocsin_node.service import _convert


def test_a_run_is_shown_after_the_definition_that_it_was_created_with_has_gone():
    m = new_machine()
    job = m.create(every_s=0, handler="old")
    created = m.trigger()
    seen, spec = (
        (job.name, job.uid, job.version, job.mark_time_ms),
        replace(job.spec, handler="new"),
    )
    m.done(c.UpdateJob(m.request(), *seen, spec, *planner.settle(job, m.now_ms)))
    assert _convert.run(m.state, created).outdated

    m.done(following.next_step(m.state, job.name))

    assert (job.name, created.version) not in m.state.versions
    shown = _convert.run(m.state, created)
    assert (shown.name, shown.handler, shown.outdated) == (created.name, "old", False)
