"""What ties namespaces together, and the writes that would tie two shards."""

import random

import pytest
from msgspec.structs import replace

from tests.support.seeds import chosen_seed
from tests.support.shard_machines import Machines, new_machine
from tocsin_node.core import command as c
from tocsin_node.core import machine, snapshot
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.model import After, JobSpec, Need, Overlap, ScopeKind
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.rules.sharding import fence_ties, ties
from tocsin_node.core.sharding import Anchor, Phase

PLAN = c.Plan(0, None, None)
NO_REQUEST = c.RequestKey("", b"")
QUEUE = ScopeKind.QUEUE


@pytest.fixture
def shards():
    shards = Machines()
    for namespace, shard in ("a", 1), ("b", 1), ("c", 1), ("x", 2):
        shards.place(namespace, shard)
    return shards


def creation(name, **fields):
    return c.CreateJob(NO_REQUEST, name, JobSpec("h", **fields), (), PLAN)


def update(m, name, **fields):
    job = m.state.jobs[name]
    plan = c.Plan(job.mark_time_ms, job.next_time_ms, job.due_time_ms)
    spec = replace(job.spec, **fields)
    return c.UpdateJob(NO_REQUEST, name, job.uid, job.version, job.mark_time_ms, spec, (), plan)


def by_column(m, name, queue):
    definition = c.encode_definition(JobSpec("h", queue=queue))
    return c.CreateJobs(m.request(), 0, [definition], [None], [name], [0], [0], [b""])


def named_move(rejected):
    assert rejected.reason is Reason.SHARDS_TIED, rejected
    return rejected.message.split("`")[1].removeprefix("tocsin shard move ")


def tied(m, *namespaces):
    found = ties.Ties.scanned(m.state).tied(namespaces)
    assert found == ties.Ties.scanned(snapshot.restore(snapshot.snapshot(m.state))).tied(namespaces)
    assert [name for name, reason in found.items() if not reason] == list(namespaces)
    return sorted(found)


@pytest.mark.parametrize("link", [{"after": (After("x/up"),)}, {"needs": (Need("x/up"),)}])
def test_a_job_cannot_depend_on_another_shard(shards, link):
    shards[2].create("x/up")
    m = shards[1]
    m.create("a/old")
    command = creation("a/job", **link)
    assert named_move(m.one(command)) == "a --to 2"
    assert named_move(machine.refusal(m.state, command)) == "a --to 2"
    assert named_move(m.one(update(m, "a/old", **link))) == "a --to 2"
    refused, created = m.done(c.ApplyJobs(m.request(), (command, creation("a/other"))))
    assert named_move(refused) == "a --to 2"
    assert isinstance(created, Applied)


def test_an_upstream_job_in_an_unplaced_namespace_names_the_opposite_move(shards):
    shards[0].create("old/up")
    assert named_move(shards[1].one(creation("a/job", after=(After("old/up"),)))) == "old --to 1"


def test_a_link_to_a_sealed_namespace_waits_and_is_not_remembered(shards):
    m = shards[1]
    m.create("b/up")
    shards.set_phase(1, "b", Phase.SEALED)
    command = c.ApplyJobs(m.request(), (creation("a/job", after=(After("b/up"),)),))
    assert m.refused(command) is Reason.NAMESPACE_MOVING
    shards.set_phase(1, "b", Phase.ACTIVE)
    m.done(command)
    assert "a/job" in m.state.jobs


def test_links_tie_in_both_directions_until_they_are_removed(shards):
    m = shards[1]
    m.create("a/first")
    m.create("b/second", after=(After("a/first"),))
    m.create("c/third", needs=(Need("b/second"),))
    assert tied(m, "a") == tied(m, "c") == ["a", "b", "c"]
    m.done(c.DeleteJob(m.request(), "c/third", 0, True))
    assert tied(m, "a") == ["a", "b"]
    m.done(update(m, "b/second", after=()))
    assert tied(m, "a") == ["a"]


def test_equal_concurrency_keys_and_unlimited_queues_tie_nothing(shards):
    m = shards[1]
    for name in "a/job", "b/job":
        m.create(name, concurrency_key="key", max_concurrent_per_key=1)
    shards[0].done(c.PauseGate(shards[0].request(), QUEUE, "default", True, ""))
    shards.copy()
    assert tied(m, "a") == ["a"]
    shards[2].create("x/job")


def test_the_index_of_links_equals_one_rebuilt_from_a_snapshot():
    rng, m = random.Random(chosen_seed()), new_machine()
    names = [f"{namespace}/{job}" for namespace in "abc" for job in "xyz"]
    for _ in range(150):
        name = rng.choice(names)
        fields = {"queue": rng.choice("pq"), "after": tuple(map(After, rng.sample(names, 1)))}
        fields = fields if rng.random() < 0.6 else {**fields, "after": ()}
        if m.state.job(name) is None:
            m.one(rng.choice([creation(name, **fields), by_column(m, name, "q")]))
        elif rng.random() < 0.3:
            m.one(c.Grant(m.trigger(name).name, "w", "w") if rng.random() < 0.1 else c.UseSchema(6))
            m.done(c.DeleteJob(m.request(), name, 0, True))
        else:
            m.one(update(m, name, **fields))
        links, rebuilt = m.state.links, snapshot.restore(snapshot.snapshot(m.state)).links
        assert (links.queue_jobs, dict(links.pairs)) == (rebuilt.queue_jobs, dict(rebuilt.pairs))


# -- queues --------------------------------------------------------------------------------------


def test_a_limited_queue_is_used_only_in_the_shard_of_its_anchor(shards):
    shards[1].create("a/job", queue="q")
    shards.limit("q", "a")
    shards[1].create("b/job", queue="q")
    assert tied(shards[1], "b") == ["a", "b"]
    anchored = shards[1].state.sharding.anchors.values()
    assert [each.queue for each in anchored if each.namespace in ("a", "b")] == ["q"]
    assert ties.shard_for(shards[0].state, "new", queues=["q"]) == 1
    m = shards[2]
    m.create("x/old")
    assert named_move(m.one(creation("x/job", queue="q"))) == "x --to 1"
    assert named_move(m.one(update(m, "x/old", queue="q"))) == "x --to 1"
    assert named_move(m.done(by_column(m, "x/job", "q"))[0]) == "x --to 1"
    assert named_move(shards[0].one(creation("default/job", queue="q"))) == "default --to 1"


def test_the_limit_follows_its_namespace(shards):
    shards.limit("q", "a")
    shards.set_phase(1, "a", Phase.SEALED, peer=2)
    shards.set_phase(2, "a", Phase.RECEIVING, peer=1)
    for shard, name in (1, "b/job"), (2, "x/job"):
        assert shards[shard].refused(creation(name, queue="q")) is Reason.NAMESPACE_MOVING
    shards.set_phase(1, "a", Phase.RELEASED, peer=2)
    shards.set_phase(2, "a", Phase.ACTIVE, peer=1)
    assert named_move(shards[1].one(creation("b/job", queue="q"))) == "b --to 2"
    m = shards[2]
    m.create("x/job", queue="q", overlap=Overlap.ALLOW)
    m.grant(m.trigger("x/job").name)
    assert m.refused(c.Grant(m.trigger("x/job").name, "w", "w")) is Reason.BLOCKED


def test_a_closed_queue_keeps_its_users_together_and_takes_no_new_ones(shards):
    home, m = shards[0], shards[1]
    m.create("a/job", queue="q")
    m.create("b/job", queue="q")
    closed_index = home.done(c.CloseQueue("q"))
    shards.copy()
    assert tied(m, "a") == ["a", "b"]
    m.create("a/another", queue="q")
    waiting = by_column(m, "c/job", "q")
    assert m.refused(waiting) is Reason.NAMESPACE_MOVING
    home.done(c.OpenQueue("q", closed_index))
    shards.copy()
    assert m.done(waiting) == "1+"
    assert tied(m, "a") == ["a"]


def test_a_limit_needs_an_open_anchor_and_a_late_decision_is_rejected(shards):
    home = shards[0]
    limit = c.SetGate(home.request(), QUEUE, "q", 0, 1, 0, 1)
    assert home.refused(limit) is Reason.STALE_PLAN
    earlier, later = home.done(c.CloseQueue("q")), home.done(c.CloseQueue("q"))
    assert home.refused(limit) is Reason.STALE_PLAN
    assert home.refused(c.OpenQueue("q", earlier, "x")) is Reason.STALE_PLAN
    home.done(c.OpenQueue("q", later, "a"))
    assert home.refused(c.OpenQueue("q", later, "x")) is Reason.STALE_PLAN
    home.done(limit)
    home.done(c.OpenQueue("q", home.done(c.CloseQueue("q"))))
    assert home.state.sharding.anchors == {"q": Anchor("q", "a")}
    home.done(c.SetGate(home.request(), QUEUE, "q", 0, 0, 0, 1))
    assert not home.state.sharding.anchors
    assert home.one(limit).repeated


def test_only_home_changes_a_queue_but_each_shard_ends_a_timed_pause(shards):
    home, m = shards[0], shards[1]
    until_ms = home.now_ms + 1_000
    pause = c.PauseGate(home.request(), QUEUE, "q", True, "", until_ms)
    home.done(pause)
    shards.copy()
    key = m.request()
    for command in pause, c.SetGate(key, QUEUE, "q", 0, 0, 0, 1), c.DeleteGate(key, QUEUE, "q", 0):
        assert m.refused(command) is Reason.WRONG_SHARD
    assert not m.done(c.PauseGate(NO_REQUEST, QUEUE, "q", False, "", until_ms)).paused


def test_a_copy_does_not_refill_a_rate_limit(shards):
    home, m = shards[0], shards[1]
    shards.limit("q", "a")
    home.done(c.SetGate(home.request(), QUEUE, "q", 0, 0, 1, 1, 60_000))
    shards.copy()
    m.create("a/job", queue="q", overlap=Overlap.ALLOW)
    m.grant(m.trigger("a/job").name)
    home.done(c.PauseGate(home.request(), QUEUE, "q", False, ""))
    shards.copy()
    assert m.refused(c.Grant(m.trigger("a/job").name, "w", "w")) is Reason.BLOCKED


def test_limits_from_before_the_first_shard_get_an_anchor():
    home = new_machine()
    for name in "b/job", "a/job":
        home.create(name, queue="used")
    for queue in "used", "unused":
        home.done(c.SetGate(home.request(), QUEUE, queue, 0, 0, 5, 1))
    shards = Machines(2, home)
    assert tied(home, "b") == ["a", "b"]
    assert set(shards[1].state.sharding.anchors.values()) == {
        Anchor("used", "a"),
        Anchor("unused", ""),
    }


def test_runs_of_an_earlier_definition_count_as_users(shards):
    m = shards[1]
    m.create("b/job", queue="q")
    run = m.trigger("b/job").name
    m.done(update(m, "b/job", queue="other"))
    shards.limit("q", "a")
    assert tied(m, "a") == ["a", "b"]
    m.done(c.CancelRuns(m.request(), (run,), ""))
    assert tied(m, "a") == ["a"]
    shards.limit("q", "x")
    assert m.done(c.RetryRuns(m.request(), (run,))) == (Reason.SHARDS_TIED,)
    assert m.done(c.RetryRuns(m.request(), (run,), current_definition=True)) == (None,)


# -- fences --------------------------------------------------------------------------------------


def advance(m, job, resource):
    if job not in m.state.jobs:
        m.create(job, overlap=Overlap.ALLOW)
    run = m.trigger(job).name
    return m.one(c.AdvanceFence(run, m.grant(run), resource, 60_000))


def test_without_auth_a_fence_lives_with_the_namespace_in_its_name_or_at_home(shards):
    for resource in "a/db", "b/db":
        assert isinstance(advance(shards[1], "a/job", resource), Applied)
        assert named_move(advance(shards[2], "x/job", resource)) == "x --to 1"
        assert named_move(advance(shards[0], "default/job", resource)) == "default --to 1"
    for resource in "db", "a", "unplaced/db", "/db":
        assert isinstance(advance(shards[0], "default/job", resource), Applied)
        assert named_move(advance(shards[1], "a/job", resource)) == "a --to 0"
    shards[1].create("b/job")
    assert tied(shards[1], "a") == ["a", "b"]
    shards.set_phase(1, "b", Phase.SEALED)
    assert advance(shards[1], "a/job", "b/db").reason is Reason.NAMESPACE_MOVING


def grant(shards, merge=True, **prefixes):
    home = shards[0]
    home.done(c.EnableAuth())
    policies = tuple(
        NamespacePolicy(name, ("default",), tuple(each)) for name, each in prefixes.items()
    )
    result = home.one(c.ApplyAccess(home.request(), namespaces=policies, merge=merge))
    shards.copy()
    return result


@pytest.mark.parametrize(
    ("of_a", "of_x"),
    [(["db"], ["db"]), (["db"], ["db/eu"]), ([], ["a/eu"]), ([], ["a"]), (["x/"], [])],
)
def test_overlapping_fence_prefixes_cannot_be_granted_to_two_shards(shards, of_a, of_x):
    assert isinstance(grant(shards, a=of_a), Applied)
    assert named_move(grant(shards, x=of_x)) in ("x --to 1", "a --to 2")
    assert "x" not in shards[0].state.access.namespaces


def test_of_two_overlapping_grants_in_one_entry_only_the_first_passes(shards):
    home = shards[0]
    policies = [NamespacePolicy(name, (), ("db",)) for name in "ax"]
    first, second = home.apply(*(c.ApplyAccess(home.request(), (), (each,)) for each in policies))
    assert isinstance(first, Applied)
    assert second.reason is Reason.SHARDS_TIED


def test_fence_prefixes_tie_namespaces_of_one_shard(shards):
    assert isinstance(grant(shards, a=["db/"], b=["db/eu"], c=["dbs/"], x=["web/"]), Applied)
    assert tied(shards[1], "b") == ["a", "b"]
    assert isinstance(advance(shards[1], "a/job", "db/eu"), Applied)
    assert fence_ties.fence_namespace(shards[1].state, shards[1].state.fences["db/eu"]) == "a"
    assert isinstance(grant(shards, merge=False, a=[], b=[], x=["db/"]), Applied)


def test_a_new_namespace_is_placed_with_its_fence_prefixes(shards):
    assert isinstance(grant(shards, a=["db/"], link=["db/1", "web/"], new=["web/1"]), Applied)
    assert tied(shards[1], "a") == ["a"]
    assert grant(shards, x=["web/2"]).reason is Reason.SHARDS_TIED
    assert shards[0].refused(creation("new/job")) is Reason.SHARDS_TIED
    assert shards.place("new", 2).shard == 1
    assert tied(shards[1], "a") == ["a", "new"]


def begin_move(shards, *namespaces):
    return shards[0].one(c.BeginMove(namespaces, 1, 2, False, (), 0))


def test_a_move_and_a_new_fence_tie_cannot_both_pass(shards):
    assert isinstance(grant(shards, a=["db/"], b=["db/eu"], new=["db/us"]), Applied)
    assert begin_move(shards, "a").reason is Reason.STALE_PLAN
    assert isinstance(begin_move(shards, "a", "b"), Applied)
    assert grant(shards, c=["db/asia"]).reason is Reason.NAMESPACE_MOVING
    assert shards[0].refused(c.PlaceNamespace("new", 1)) is Reason.NAMESPACE_MOVING
    assert isinstance(grant(shards, a=["other/"], c=["web/"]), Applied)
