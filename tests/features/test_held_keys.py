"""A failed run of an `in_order` job holds its key until it is repaired or dismissed."""

from dataclasses import replace
from unittest.mock import patch

import pytest
from msgspec import structs

from tests.features.test_in_order import JOB, KEY, MINUTE, PARAMS, Bank
from tests.features.test_later import HOUR, NOW
from tocsin import InvalidArgument, Job, Notify, Permanent
from tocsin._specs.job_diff import difference_lines
from tocsin._specs.job_documents import read_documents
from tocsin._specs.job_words import document_of, dumped
from tocsin.cli.job.undone import _why
from tocsin.errors import Overloaded
from tocsin.testing import Cluster
from tocsin.types import OverlapPolicy
from tocsin_node.admission import in_order
from tocsin_node.core import machine
from tocsin_node.core.snapshot import restore, snapshot


@pytest.fixture
async def bank():
    async with Cluster.embedded(now=NOW, patience=60) as c:
        bank = Bank(c)
        bank.seconds = 0
        yield bank


def indexes(state):
    lines, evictable = state.lines, list(state.extras.evictable(JOB))
    return (
        lines.places,
        lines.holders,
        evictable,
        state.finished.oldest(1),
        state.extras.bytes.total,
    )


def set_limits(monkeypatch, **limits):
    """Also checks that a restored replica would find the same holders and evict the same runs."""
    apply_entry = machine.apply_entry

    def with_limits(state, *entry):
        state.limits = structs.replace(state.limits, **limits)
        results = apply_entry(state, *entry)
        if state.changed_runs or state.altered:
            assert indexes(restore(snapshot(state))) == indexes(state)
        return results

    monkeypatch.setattr(machine, "apply_entry", with_limits)


async def fail_first(bank, **fields):
    """Returns the failed run of `acme`, behind which two more were triggered."""
    await bank.start(**fields)
    bank.errors["acme", 0] = [Permanent("closed")]
    first, _, _ = await bank.send("acme", 0, 1, 2)
    await bank.c.advance(MINUTE)
    return first


async def test_a_failed_run_holds_only_its_own_key_until_it_is_repaired(bank):
    first = await fail_first(bank)
    (behind,) = await bank.send("acme", 3)
    await bank.send("globex", 0)
    await bank.c.advance(MINUTE)
    assert (bank.numbers("acme"), bank.numbers("globex")) == ([0], [0])
    assert f"{first.name}, which holds" in (await bank.client.get_run(behind.name)).state_reason
    assert (behind.blocked_by, "which holds" in behind.state_reason) == (first.name, True)
    assert not (await bank.client.repair_undone(JOB)).notes
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == [0, 0, 1, 2, 3]


async def test_the_row_of_a_failed_run_says_that_it_holds_its_key(bank):
    await fail_first(bank)
    (row,) = await bank.client.list_undone(JOB)
    assert (row.holds_key, row.waiting_count) == (True, 2)
    assert "(holds its key, 2 runs wait behind it)" in _why(row)


@pytest.mark.parametrize("by_name", [False, True])
async def test_a_dismissal_frees_the_key(bank, by_name):
    first = await fail_first(bank)
    await bank.client.dismiss(JOB, run=first.name if by_name else "")
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == [0, 1, 2]


async def test_a_cancelled_repair_still_holds_the_key(bank):
    first = await fail_first(bank)
    bank.errors["acme", 0] = [ConnectionError()]
    await bank.client.repair_undone(JOB)
    await bank.c.advance(10)
    await bank.client.cancel_runs([first.name])
    await bank.c.advance(MINUTE)
    await bank.client.repair_undone(JOB)
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == [0, 0, 0, 1, 2]


@pytest.mark.parametrize("overlap", ["in_order", None])
async def test_a_key_continues_if_the_job_says_so(bank, overlap):
    await fail_first(bank, overlap=overlap, hold_key=False)
    assert bank.numbers("acme") == [0, 1, 2]


async def test_a_key_is_held_if_the_job_only_implies_the_policy(bank):
    await fail_first(bank, overlap=None)
    assert bank.numbers("acme") == [0]


@pytest.mark.parametrize("schedule", [{}, {"cron": "0 1 * * *"}])
async def test_the_policy_means_the_same_whether_it_is_written_or_inferred(bank, schedule):
    fields = {"handler": "post", "params": {"account": "a"}, "concurrency_key": KEY, **schedule}

    async def settings(**overlap):
        job = (await bank.client.apply_job(JOB, **fields, **overlap, validate_only=True)).job
        policies = job.overlap_policy, job.misfire_policy, job.effective_latest_only
        return *policies, job.hold_key, job.retry_policy

    assert await settings() == await settings(overlap="in_order")


async def store_as_0_10(bank, fields):
    """Stores a job whose key implies the policy, which gave it no other setting."""
    with patch.object(in_order, "SETTINGS", ()):
        return (await bank.client.apply_job(JOB, **fields)).job


async def test_a_stored_job_holds_its_keys_from_the_deploy_whose_diff_says_so(bank):
    fields = {"handler": "post", "params": PARAMS, "concurrency_key": KEY}
    stored = await store_as_0_10(bank, fields)

    edited = (await bank.client.apply_job(replace(stored, description="new"))).job
    assert (edited.hold_key, edited.retry_policy.max_attempts) == (None, 3)

    deployed = (await bank.client.apply_job(JOB, **fields, description="new")).job
    assert difference_lines(edited, deployed)[-1].startswith("  (a failed run now holds its key")
    assert (deployed.hold_key, deployed.retry_policy.max_attempts) == (True, 10)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "limits"),
    [({"keep_runs": 2}, {}), ({}, {"finished_runs": 3}), ({}, {"run_retention_ms": 300_000})],
)
@pytest.mark.parametrize("is_repaired", [False, True])
async def test_no_limit_evicts_a_run_that_holds_its_key(monkeypatch, fields, limits, is_repaired):
    set_limits(monkeypatch, **limits)
    async with Cluster.embedded(now=NOW, patience=60) as c:
        bank = Bank(c)
        bank.seconds = 0
        await fail_first(bank, **fields)
        bank.errors |= {(f"other-{number}", 0): [Permanent("closed")] for number in range(4)}
        for number in range(6):
            await bank.send(f"other-{number}", 0)
            await c.advance(3 * MINUTE)
        assert bank.numbers("acme") == [0]
        assert len(await bank.client.list_undone(JOB)) == 5
        await (bank.client.repair_undone if is_repaired else bank.client.dismiss)(JOB)
        await c.advance(MINUTE)
        assert bank.numbers("acme") == [0] * (1 + is_repaired) + [1, 2]


async def test_a_full_limit_refuses_triggers_but_not_the_repair(monkeypatch):
    set_limits(monkeypatch, pending_runs=10)
    async with Cluster.embedded(now=NOW, patience=60) as c:
        bank = Bank(c)
        await fail_first(bank)
        accepted_count = 0
        for number in range(3, 20):
            try:
                await bank.client.trigger(JOB, params={"account": "acme", "number": number})
            except Overloaded:
                break
            accepted_count += 1
        assert accepted_count <= 7
        await bank.client.repair_undone(JOB)
        await c.advance(MINUTE)
        assert bank.numbers("acme") == [0, *range(3 + accepted_count)]


async def test_a_repair_after_an_edit_of_the_key_frees_the_old_one(bank):
    await fail_first(bank)
    await bank.define(concurrency_key="other-{{param.account}}")
    await bank.client.repair_undone(JOB)
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == [0, 0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("events", "expected"), [(["DEAD_LETTER", "BLOCKED"], "DEAD_LETTER"), (["BLOCKED"], "BLOCKED")]
)
async def test_each_held_key_pages_once(bank, events, expected):
    await bank.start()
    await bank.client.apply_job(Job(name="page", handler="page", notify=Notify(events)))
    for account in "acme", "globex":
        bank.errors[account, 0] = [Permanent("closed")]
        await bank.send(account, 0, 1)
        await bank.c.advance(2 * HOUR)
    assert [event.kind for event in bank.events] == [expected] * 2


@pytest.mark.slow
async def test_the_report_of_a_retrying_run_stays_open_once_it_has_failed(bank):
    await bank.start(max_attempts=None, retry_initial=None)
    bank.errors["acme", 0] = [ConnectionError()] * 10
    await bank.send("acme", 0, 1)
    await bank.c.advance(3 * HOUR)
    assert bank.numbers("acme") == [0] * 10
    assert bank.calls[-1][2] > 3_600
    assert [event.kind for event in bank.events] == ["BLOCKED"]
    await bank.client.repair_undone(JOB)
    await bank.c.advance(5 * MINUTE)
    assert [event.kind for event in bank.events] == ["BLOCKED", "UNBLOCKED"]


async def export_and_apply(client, *, is_full):
    defaults = await client.apply_job(Job(name="other", handler="post"), validate_only=True)
    exported = dumped(document_of(await client.get_job(JOB), None if is_full else defaults.job))
    (document,) = read_documents({"export": exported})
    return (await client.apply_job(document.job)).job


@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize("is_full", [False, True])
async def test_an_export_keeps_a_job_that_does_not_hold_its_keys(bank, is_earlier, is_full):
    """The job is from before 0.10.0, or that release inferred its policy."""
    job = await store_as_0_10(bank, {"handler": "post", "params": PARAMS, "concurrency_key": KEY})
    if is_earlier:
        await bank.client.delete_job(JOB)
        await bank.client.apply_job(replace(job, inferred=(), has_earlier_defaults=True, etag=""))

    job = await export_and_apply(bank.client, is_full=is_full)

    assert job.overlap_policy is OverlapPolicy.IN_ORDER
    assert (bool(job.hold_key), job.retry_policy.max_attempts) == (False, 3)


async def test_the_hold_and_the_retries_are_inferred_again_and_not_exported(bank):
    fields = {"handler": "post", "params": PARAMS, "concurrency_key": KEY, "overlap": "in_order"}
    job = (await bank.client.apply_job(JOB, **fields)).job
    assert (job.hold_key, job.retry_policy.max_attempts) == (True, 10)
    assert {"hold_key", "max_attempts"}.isdisjoint(document_of(job))
    assert not (await bank.client.apply_job(JOB, **fields)).changed
    job = (await bank.client.apply_job(replace(job, overlap_policy=OverlapPolicy.ALLOW))).job
    assert (job.hold_key, job.retry_policy.max_attempts) == (None, 3)
    with pytest.raises(InvalidArgument, match="needs overlap in_order"):
        await bank.define(overlap="allow", hold_key=True)
