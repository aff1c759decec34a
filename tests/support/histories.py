"""Plays and replays random histories of the state machine, and reads the derived state."""

from collections import Counter

from tests.properties.world import World, held_in
from tocsin_node.core import shares
from tocsin_node.core.model import FINAL_STATES, RunState, namespace_of
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.state import State
from tocsin_node.replica import apply_payloads

STEPS = 400


def play(seed: int) -> World:
    world = World(seed)
    for _ in range(STEPS):
        world.step()
    return world


def replay(log: list[tuple[int, int, list[bytes]]], state: State) -> State:
    for index, stamp_ms, payloads in log:
        apply_payloads(state, index, stamp_ms, payloads)
    return state


def usage(state):
    """What each namespace holds of every shared limit. The parts must add up to the total."""
    found = {}
    for resource in (each for each in shares.RESOURCES if each.replicated):
        share = capacity.share(state, resource, "")
        found[resource.name] = +Counter(dict(capacity.holdings(state, resource)))
        assert found[resource.name].total() == share.total, resource.name
    return found


def indexes(state: State) -> dict[str, object]:
    """What is derived from the records, ignoring the order of ordered sets."""
    sets = ("runs", "pending", "scheduled", "active", "done", "failed")
    read = ("runs_by_job", "pending", "active")
    numbers = ("max_held", "watched", "leased", "outdated")
    jobs = sorted(job.name for job in state.due.jobs(2**60, len(state.jobs)))
    walked = {job.name for part in state.due.walk(2**60, 3) for job in part}
    assert sorted(walked) == jobs, "both ways to read what is due find the same"
    going = [run for run in state.runs.values() if run.state not in FINAL_STATES]
    waiting = sorted(run.name for run in going if run.state is not RunState.LEASED)
    assert sorted(state.waiting) == waiting
    unfinished = state.unfinished()
    assert len(unfinished) == len(set(unfinished)), "each is named once"
    assert {run.name for run in going} <= set(unfinished)
    dead = [run.name for run in state.runs.values() if run.state is RunState.FAILED]
    for field, names in ("waiting", waiting), ("leased", state.leases), ("failed", dead):
        counts = {name: getattr(each, field) for name, each in state.namespace_leases.items()}
        assert Counter(counts) == Counter(map(namespace_of, names)), field
    assert state.alerts.raised_by_namespace == Counter(map(namespace_of, state.alerts.raised))
    found = {
        name: [set(getattr(state, each).get(name, ())) for each in read] for name in state.jobs
    }
    return {
        "read": found,
        "run_indexes": {
            name: [set(getattr(own, field)) for field in sets]
            + [getattr(own, field) for field in numbers]
            for name, own in state.run_indexes.items()
            if own.runs
        },
        "due": jobs,
        "failed": {job: list(names) for job, names in state.failed.items()},
        "usage": usage(state),
        "alerts": state.alerts.raised,
        "undelivered": state.undelivered.subjects,
        "waiting": waiting,
        "held": held_in(state),
        "lines": {key: list(state.lines.runs(key)) for key in state.lines},
        "uses": {key: past.uses for key, past in state.versions.items()},
        **{
            name: getattr(state, name)
            for name in (
                "jobs_by_namespace",
                "leases",
                "key_limits",
                "prefix_jobs",
                "dependants",
                "subscriptions",
                "calendar_jobs",
                "wide_active",
                "failed_count",
                "strays",
                "calendar_uses",
            )
        },
    }
