"""The index of a job's undone work gives what a pass through the whole list would."""

import cProfile
import pstats
import random

import pytest
from msgspec.structs import replace

from tests.core.test_undone import Owing
from tests.support.bounds import lowered
from tests.support.machine import NAME, Machine
from tocsin_node.core import command as c
from tocsin_node.core.model import Overlap, utc_name
from tocsin_node.core.model.periods import single, span
from tocsin_node.core.rules.undone_work import folding, undone
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.entry_index import rank
from tocsin_node.core.undone import Entry, Kind, Policy, at_time, unfolded

MINUTE_MS = 60_000
LOW = {
    "rules.undone_work.undone.ENTRIES_MAX": 8,
    "rules.undone_work.undone.CANCELLED_MAX": 2,
    "rules.undone_work.folding.REPEATS_MAX": 3,
    "store.undone.SHORT_MAX": 3,
}


class Live(Owing):
    """It has no twin, which would restore a snapshot for each entry."""

    apply = Machine.apply

    def __init__(self):
        super().__init__()
        self.done(c.UseSchema(c.SCHEMA))


def failed(time_ms, **fields):
    return Entry(Kind.FAILED, single(time_ms), time_ms, run=f"{NAME}/{utc_name(time_ms)}", **fields)


def any_entry(rng):
    """There are few times, so that many entries have the same rank."""
    time_ms = rng.randint(1, 30) * MINUTE_MS
    trigger = Entry(Kind.SKIPPED, None, time_ms, run=f"{NAME}/t{rng.randrange(9)}", key="k")
    kinds = [
        failed(time_ms, reason=rng.choice("aab")),
        failed(time_ms, parts="acme", part_count=1, quiet=True),
        Entry(Kind.SKIPPED, span(time_ms, time_ms + 5 * MINUTE_MS, 6), time_ms),
        trigger,
        replace(trigger, quiet=True, policy=Policy(rng.randrange(4))),
    ]
    return rng.choices(kinds, weights=[8, 1, 1, 1, 2])[0]


def bounded(entries):
    """What `undone.put` stores, as a plain pass through the list."""
    entries = sorted(entries, key=rank)
    by_policy = [entry for entry in entries if entry.policy]
    others = [entry for entry in entries if not entry.policy]
    older = [others.pop(0)] if others and others[0].is_count else []
    others = folded(others, len(others) - undone.ENTRIES_MAX)
    if len(others) > undone.ENTRIES_MAX:
        while len(others) > undone.ENTRIES_MAX:
            older.append(others.pop(next((at for at, one in enumerate(others) if one.quiet), 0)))
        older = [undone.counted(older)]
    return (*bounded_by_policy(by_policy), *older, *others)


def folded(entries, excess_count):
    kept, places = [], {}
    for entry in entries:
        has_room = entry.period and entry.run and len(entry.repeats) < folding.REPEATS_MAX
        if excess_count > 0 and has_room:
            pattern = replace(at_time(entry, 0), time_ms=0)
            at = places.get(pattern)
            if at is not None and kept[at].weight + entry.weight <= folding.REPEATS_MAX + 1:
                _, *times = sorted(each.place_ms for each in unfolded([kept[at], entry]))
                time_ms = max(kept[at].time_ms, entry.time_ms)
                kept[at] = replace(kept[at], repeats=tuple(times), time_ms=time_ms)
                excess_count -= 1
                continue
            places[pattern] = len(kept)
        kept.append(entry)
    return kept


def bounded_by_policy(entries):
    counts = {entry.policy: entry for entry in entries if entry.is_count}
    runs = [entry for entry in entries if not entry.is_count]
    while len(runs) > undone.CANCELLED_MAX:
        oldest = runs.pop(0)
        earlier = [counts.pop(oldest.policy)] if oldest.policy in counts else []
        total = undone.counted([*earlier, oldest])
        counts[oldest.policy] = replace(total, reason=oldest.reason, policy=oldest.policy)
    return list(counts.values())[-undone.CANCELLED_MAX :] + runs


def check_reads(state, rng):
    entries = undone.entries(state, NAME)
    assert undone.count(state, NAME) == sum(entry.weight for entry in entries if not entry.quiet)
    time_ms = rng.randint(1, 35) * MINUTE_MS
    opened = list(folding.opened(entries, single(time_ms)))
    having = (entry for entry in opened if entry.has(time_ms))
    assert undone.entry_at(state, NAME, time_ms) == next(having, None)
    for run, rows in (failed(time_ms).run, opened), (f"{NAME}/t{rng.randrange(9)}", entries):
        named = (entry for entry in rows if entry.run == run)
        assert undone.entry_of_run(state, NAME, run) == next(named, None)


def check_names(state):
    named = [entry for entry in undone.all_entries(state, NAME) if entry.parts or entry.key]
    assert state.undone.name_bytes.total == sum(len(entry.parts + entry.key) for entry in named)
    assert len(state.undone.named) == bool(named)
    if named:
        assert state.undone.named.time_ms(NAME) == min(entry.time_ms for entry in named)


@pytest.mark.parametrize("seed", range(40))
def test_changes_and_reads_equal_those_of_the_whole_list(seed):
    rng, m = random.Random(seed), Live()
    m.create(start_deadline_ms=2)  # It hides the entries of some policies.
    with lowered(LOW):
        for _ in range(200):
            before = undone.all_entries(m.state, NAME)
            runs = [at for at, entry in enumerate(before) if not entry.is_count]
            changed = rng.sample(runs, min(len(runs), rng.choice([0, 0, 1, 3])))
            changes = {at: [any_entry(rng) for _ in range(rng.randrange(3))] for at in changed}
            added = [any_entry(rng) for _ in range(rng.choice([0, 1, 1, 4]))]
            undone.put_changes(m.state, NAME, changes, *added)

            left = [new for at, entry in enumerate(before) for new in changes.get(at, [entry])]
            assert undone.all_entries(m.state, NAME) == bounded([*left, *added])
            if rng.random() < 0.02:
                m.state = restore(snapshot(m.state))
            check_reads(m.state, rng)
            check_names(m.state)


def calls_of_a_failure_and_its_repair(row_count, reason_of):
    m = Live()
    m.create(latest_only=False, overlap=Overlap.ALLOW)
    m.fails()
    times = range(MINUTE_MS, (row_count + 1) * MINUTE_MS, MINUTE_MS)
    undone.put(m.state, NAME, [failed(time_ms, reason=reason_of(time_ms)) for time_ms in times])

    def fail_and_repair():
        run = m.fails()
        m.done(c.RepairRuns(m.request(), NAME, runs=(run,)))
        m.succeed(run, m.grant(run))
        m.done(c.DismissRuns(m.request(), NAME, (m.fails(),)))

    fail_and_repair()  # The index builds its columns.
    with cProfile.Profile(builtins=False) as profile:
        fail_and_repair()
    assert undone.count(m.state, NAME) == row_count
    return pstats.Stats(profile).total_calls


@pytest.mark.parametrize("reason_of", [lambda time_ms: "", str], ids=["folded", "all different"])
def test_the_end_of_a_run_takes_few_more_calls_on_a_long_list(reason_of):
    short = calls_of_a_failure_and_its_repair(10, reason_of)
    assert calls_of_a_failure_and_its_repair(5_000, reason_of) < 1.2 * short
