"""Tokens, grants, quotas and the access log in the state machine."""

import random

import pytest
from msgspec.structs import replace

from tests.support.machine import NAME, T0, Machine
from tocsin_node.core import command as c
from tocsin_node.core.access import Actor, NamespacePolicy, Principal, Token
from tocsin_node.core.batch import Fires, Grants
from tocsin_node.core.model import JobSpec, Overlap
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.rules.auth.access import SESSIONS_PER_TOKEN_MAX
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.access_log import EventLog

TOKEN = Token("a" * 64, "ann", T0 + 60_000)


def secured():
    m = Machine()
    m.apply(c.UseSchema(5), c.EnableAuth())
    apply_token(m)
    return m


def apply_token(m):
    return m.done(c.ApplyAccess(m.request(), (Principal("ann", ("admin",)),), tokens=(TOKEN,)))


def by_ann(m):
    return replace(m.request(), scope="default", actor=Actor("ann", TOKEN.id, "Test"))


def set_policy(m, queues=("default",), **quotas):
    m.done(c.ApplyAccess(by_ann(m), namespaces=(NamespacePolicy("default", queues, **quotas),)))


@pytest.mark.parametrize("end", ["revoked", "expired", "suspended"])
def test_apply_checks_the_token_again(end):
    m = secured()
    m.create()
    if end == "revoked":
        m.done(c.RevokeToken(m.request(), TOKEN.id))
    elif end == "expired":
        m.now_ms = TOKEN.expire_time_ms
    else:
        m.done(c.BeginIncarnation("", "restored", True))
    assert m.refused(c.TriggerJob(by_ann(m), NAME, None)) is Reason.UNAUTHENTICATED
    assert not m.state.runs
    apply_token(m)
    assert m.state.access.tokens[TOKEN.id].status(m.now_ms) == (
        "active" if end == "suspended" else end
    )


def test_sessions_are_bounded_and_never_outlive_their_parent():
    m = secured()
    for number in range(SESSIONS_PER_TOKEN_MAX + 5):
        child = m.done(c.OpenSession(by_ann(m), Token(f"{number:016}" * 4, "ann", parent=TOKEN.id)))
    assert child.expire_time_ms == TOKEN.expire_time_ms
    assert len(m.state.access.tokens) == SESSIONS_PER_TOKEN_MAX + 1
    same_id = Token(TOKEN.id + "0" * 48, "ann", parent=TOKEN.id)
    assert m.refused(c.OpenSession(by_ann(m), same_id)) is Reason.TOKEN_EXISTS
    m.done(c.BeginIncarnation("", "restored", True))
    assert list(m.state.access.tokens) == [TOKEN.id]


def test_pruning_revokes_tokens_for_good_below_schema_6():
    m = secured()
    m.done(c.ApplyAccess(m.request(), (Principal("bob"),), prune=True))
    assert list(m.state.access.principals) == ["bob"]
    apply_token(m)
    assert m.state.access.tokens[TOKEN.id].revoked


def test_triggers_cannot_evict_access_changes(monkeypatch):
    monkeypatch.setattr("tocsin_node.core.store.access.EVENTS_MAX", 3)
    m = secured()
    m.create()
    set_policy(m, max_jobs=5)
    for _ in range(10):
        m.done(c.TriggerJob(by_ann(m), NAME, None))
    access = restore(snapshot(m.state)).access
    assert [each.sequence for each in access.admin_events] == [1]
    assert [each.sequence for each in access.other_events()] == [9, 10, 11]
    restored, original = (
        {key: list(each) if isinstance(each, EventLog) else each for key, each in vars(one).items()}
        for one in (access, m.state.access)
    )
    assert vars(restored.pop("sign_ins")) == vars(original.pop("sign_ins"))
    assert restored == original | {"changed_index": 0}


def test_a_withdrawn_queue_blocks_single_and_grouped_grants():
    m = secured()
    m.create()
    m.now_ms += 10_000
    fire = m.fire()
    m.apply(Fires(fire.mark_time_ms, fire.decisions, fire.plan, [NAME], [fire.uid], [fire.version]))
    (run,) = m.state.runs
    set_policy(m, queues=())
    for grant in (Grants("w", "i", [run]), c.Grant(run, "w", "i"), Grants("w", "i", [run])):
        assert m.refused(grant) is Reason.BLOCKED
    set_policy(m)
    m.grant(run)


def test_the_job_quota_applies_to_batches():
    m = secured()
    set_policy(m, max_jobs=2)
    names = ["default/a", "default/b", "default/c", "other/d"]
    m.done(
        c.CreateJobs(
            by_ann(m), T0, [c.encode_definition(JobSpec("h"))], [None], names, [0], [0], [b""]
        )
    )
    assert list(m.state.jobs) == ["default/a", "default/b", "other/d"]
    assert [each.target for each in m.state.access.other_events()] == list(m.state.jobs)


def test_the_pending_quota_rejects_requests_but_never_an_occurrence():
    m = secured()
    m.create(overlap=Overlap.ALLOW)
    m.create("other/job")
    first = m.trigger().name
    set_policy(m, max_pending_runs=2)
    results = m.apply(*(c.TriggerJob(m.request(), NAME, None) for _ in range(3)))
    assert [isinstance(each, Applied) for each in results] == [True, False, False]
    m.trigger("other/job")
    m.due()
    assert len(m.runs()) == 3
    m.done(c.CancelRuns(m.request(), (first,), ""))
    assert m.done(c.RetryRuns(m.request(), (first,))) == (Reason.QUOTA_EXCEEDED,)
    assert m.done(c.SweepRuns(m.request(), True, (first,), "", True)).changed_count == 0
    m.grant(results[0].value.name)
    m.trigger()


@pytest.mark.parametrize("seed", range(5))
def test_a_restarted_node_counts_pending_runs_alike(seed):
    rng, steady, restarted = random.Random(seed), secured(), secured()
    for m in (steady, restarted):
        m.create(overlap=Overlap.ALLOW)

    def command():
        run, key = rng.choice(["none", *steady.state.runs]), steady.request()
        policy = NamespacePolicy("default", ("default",), max_pending_runs=rng.randrange(4))
        return rng.choice(
            [
                c.TriggerJob(key, NAME, None),
                Grants("w", "i", [run]),
                c.Expire(run, steady.state.leases.get(run, 0)),
                c.CancelRuns(key, (run,), ""),
                c.RetryRuns(key, (run,)),
                c.ApplyAccess(key, namespaces=(policy,)),
            ]
        )

    for _ in range(100):
        entry = [command() for _ in range(3)]
        restarted.state = restore(snapshot(restarted.state))
        assert steady.apply(*entry) == restarted.apply(*entry)


def test_a_replacement_reports_what_it_removes():
    m = secured()
    old = NamespacePolicy("a", ("q", "r"), ("s3/",), max_jobs=9, max_fences=3, max_priority=0)
    m.apply(c.UseSchema(6))
    m.done(c.ApplyAccess(m.request(), (Principal("bob", ("backup", "monitor")),), (old,)))
    new = NamespacePolicy("a", ("r",), max_jobs=5)
    assert m.done(c.ApplyAccess(m.request(), (Principal("bob", ("monitor",)),), (new,))) == (
        "namespace a: queues r; at most 5 jobs; "
        "removed: queue q, fence prefix s3/, max_fences, max_priority",
        "principal bob: roles monitor; removed: backup",
    )


def pruned():
    m, token = secured(), Token("b" * 64, "ann")
    m.apply(c.UseSchema(6))
    m.done(c.ApplyAccess(m.request(), (Principal("ann"),), tokens=(token,), merge=True))
    m.done(c.ApplyAccess(m.request(), (Principal("bob"),), prune=True))
    return m, token


def reinstate(m, token):
    command = c.ApplyAccess(m.request(), (Principal("ann"),), (), (token,), True, reinstate=True)
    assert c.schema_needed(command) == 6
    return m.done(command)


def test_a_pruned_token_is_reinstated_with_its_roles_after_a_snapshot():
    m, token = pruned()
    m.now_ms += 24 * 3_600_000 - 1_000
    m.state = restore(snapshot(m.state))
    assert reinstate(m, token) == ("principal ann: roles admin", f"token {token.id} of ann: valid")
    assert m.state.access.tokens[token.id] == replace(token, create_time_ms=T0)
    assert reinstate(m, token) == ()


def test_reinstating_keeps_the_roles_of_a_principal_that_exists_again():
    m, token = pruned()
    m.done(c.ApplyAccess(m.request(), (Principal("ann", ("monitor",)),), tokens=(token,)))
    assert m.state.access.tokens[token.id].revoked
    reinstate(m, token)
    assert m.state.access.principals["ann"].roles == ("monitor",)
    assert not m.state.access.tokens[token.id].revoked


@pytest.mark.parametrize("end", ["24 hours", "revoked", "pruned again"])
def test_a_pruned_token_is_not_reinstated_after(end):
    m, token = pruned()
    if end == "revoked":
        m.done(c.RevokeToken(m.request(), token.id))
    else:
        m.now_ms += 12 * 3_600_000
        if end == "pruned again":
            m.done(c.ApplyAccess(m.request(), (Principal("bob"),), prune=True))
        m.now_ms += 12 * 3_600_000
    reinstate(m, token)
    assert m.state.access.tokens[token.id].revoked
    assert m.state.access.principals["ann"].roles == ()
