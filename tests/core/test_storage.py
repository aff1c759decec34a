"""The byte limits on outputs, payloads and checkpoints."""

from msgspec.structs import replace

from tests.support.machine import NAME
from tocsin_node.core import command as c
from tocsin_node.core.model import AttemptOutcome, ByteLimits, JobSpec, Overlap, RunState
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.resources import eviction


def limit(m, **limits):
    m.apply(c.UseSchema(5), c.SetByteLimits(ByteLimits(**limits)))


def finish(m, outcome=AttemptOutcome.SUCCEEDED, **report):
    name = m.trigger().name
    return m.done(c.Complete(name, m.grant(name), outcome, **report))


def dropped(m):
    return [run.attempts[-1].output_dropped for run in m.runs()]


def test_the_oldest_outputs_go_first_and_outcomes_stay(m):
    limit(m, outputs=300)
    m.create(overlap=Overlap.ALLOW)
    finish(m)
    first = finish(m, result=bytes(100))
    finish(m, AttemptOutcome.FAILED, error_kind="Boom", error_message="é" * 50)
    finish(m, details=bytes(100))
    assert (dropped(m), m.state.usage.output_bytes) == ([False] * 4, 300)
    finish(m, result=bytes(101))
    assert (dropped(m), m.state.usage.output_bytes) == ([False, True, True, False, False], 201)
    _, success, failure, *_ = m.runs()
    assert (success.state, success.result, success.revision) == (first.state, b"", first.revision)
    attempt = failure.attempts[0]
    assert (failure.state, attempt.error_kind, attempt.error_message) == (
        RunState.RETRY_WAIT,
        "Boom",
        "",
    )
    finish(m, result=bytes(300))
    assert m.runs()[3].attempts[0].details == b""


def test_a_lowered_limit_is_reached_over_several_entries(m, monkeypatch):
    monkeypatch.setattr(eviction, "OUTPUTS_DROPPED_MAX", 2)
    m.create()
    for _ in range(5):
        finish(m, result=b"x")
    assert sum(dropped(m)) == 0
    limit(m, outputs=1)
    assert sum(dropped(m)) == 2
    m.apply()
    assert dropped(m) == [True] * 4 + [False]


def test_payloads_are_rejected_at_the_limit_until_a_job_is_deleted(m):
    limit(m, payloads=100)
    job = m.create(payload=bytes(60))
    m.done(c.TriggerJob(m.request(), NAME, bytes(40)))
    plan = c.Plan(job.mark_time_ms, job.next_time_ms, job.due_time_ms)
    seen = NAME, job.uid, job.version, job.mark_time_ms
    create = c.CreateJob(m.request(), "default/b", JobSpec("h", b"x"), (), plan)
    edit = c.UpdateJob(m.request(), *seen, replace(job.spec, payload=b"x"), (), plan)
    for command in (create, edit, c.TriggerJob(m.request(), NAME, b"x")):
        result = m.one(command)
        assert (result.reason, result.detail) == (
            Reason.QUOTA_EXCEEDED,
            {"limit": "total_payloads"},
        )
    m.done(replace(edit, spec=replace(job.spec, priority=1)))
    m.trigger()
    m.due()
    m.done(c.DeleteJob(m.request(), NAME, 0, cancel_active=True))
    assert m.state.usage.payload_bytes == 0
    m.done(create)


def test_a_batch_creates_the_jobs_whose_payloads_fit(m):
    limit(m, payloads=100)
    names, definition = ["t/a", "t/b", "t/c"], c.encode_definition(JobSpec("h"))
    m.done(c.CreateJobs(m.request(), m.now_ms, [definition], [None], names, [0], [0], [bytes(50)]))
    assert list(m.state.jobs) == names[:2]


def test_a_checkpoint_may_be_replaced_but_not_grow_at_the_limit(m):
    limit(m, checkpoints=3)
    m.create()
    name = m.trigger().name
    token = m.grant(name)
    m.done(c.SaveCheckpoint(name, token, b"one"))
    m.done(c.SaveCheckpoint(name, token, b"two"))
    assert m.refused(c.SaveCheckpoint(name, token, b"three")) is Reason.QUOTA_EXCEEDED
    assert m.state.runs[name].checkpoint == b"two"
    m.succeed(name, token)
    assert m.state.usage.checkpoint_bytes == 0
