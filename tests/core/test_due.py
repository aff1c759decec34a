"""Which jobs are due when: what is found, and that nothing is kept of times that jobs have left."""

import random
from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.machine import T0, Machine
from tocsin_node.core.model import SECOND_MS, Job
from tocsin_node.core.store.due import HEAD_STEP, STALE_MIN, Due

YEAR_S = 365 * 86_400


def named(template: Job, name: str, **changes: Any) -> Job:
    """A job of another name, in another phase."""
    return replace(replace(template, name=name), **changes)


class Kept:
    """Jobs and their index, changed as the state changes them."""

    def __init__(self, m: Machine) -> None:
        self.template = m.create("default/template")
        self.jobs: dict[str, Job] = {}
        self.due = Due(self.jobs)

    def put(self, name: str, due_ms: int | None, *, paused: bool = False) -> None:
        before = self.jobs.get(name)
        if before is not None:
            self.due.leave(before)
        self.jobs[name] = named(self.template, name, due_time_ms=due_ms, paused=paused)
        self.due.add(self.jobs[name])

    def fire(self, name: str, due_ms: int) -> None:
        self.jobs[name] = replace(self.jobs[name], due_time_ms=due_ms)
        self.due.add(self.jobs[name])

    def fire_together(self, names: list[str], due_ms: int | None) -> None:
        moved = {name: replace(self.jobs[name], due_time_ms=due_ms) for name in names}
        self.jobs.update(moved)
        self.due.add_all(list(moved.values()))
        self.due.pass_over(2 * len(moved))

    def drop(self, name: str) -> None:
        self.due.leave(self.jobs.pop(name))

    def live(self) -> list[tuple[int, str]]:
        """When each job is due that is, and its name, in order."""
        times = [(job.due_time_ms, job.name) for job in self.jobs.values() if not job.paused]
        return sorted((due_ms, name) for due_ms, name in times if due_ms is not None)


@pytest.fixture
def kept(m: Machine) -> Kept:
    return Kept(m)


def test_nothing_is_kept_of_a_far_time_that_a_job_has_left(kept: Kept) -> None:
    kept.put("soon", T0)
    for number in range(1_000):
        kept.put("moved", T0 + (YEAR_S + number) * SECOND_MS)
        assert len(kept.due._buckets) == 2
        assert len(kept.due._seconds) <= 2 * 2 + STALE_MIN + 1


def test_nothing_is_kept_of_a_far_time_that_many_jobs_have_left(kept: Kept) -> None:
    names = [f"j{number}" for number in range(5)]
    for number in range(100):
        for name in names:
            kept.put(name, T0 + (YEAR_S + number) * SECOND_MS)
    assert len(kept.due._buckets) == 1
    for name in names:
        kept.drop(name)
    assert not kept.due._buckets
    assert not kept.due._stale
    assert len(kept.due._seconds) <= STALE_MIN
    assert kept.due.next_ms() is None


def test_a_job_that_returns_to_a_time_is_found_once(kept: Kept) -> None:
    for _ in range(3):
        kept.put("one", T0)
        kept.put("one", T0 + YEAR_S * SECOND_MS)
    kept.put("one", T0)
    for _ in range(2):
        assert [job.name for job in kept.due.jobs(T0, 10)] == ["one"]
        assert kept.due.next_ms() == T0


class Counted(dict[str, Job]):
    """Jobs by name, and how often one was looked up."""

    looked_up = 0

    def get(self, name: str, default: object = None) -> Job | None:  # type: ignore[override]
        self.looked_up += 1
        return super().get(name)


@pytest.mark.parametrize("next_ms", [None, T0 + YEAR_S * SECOND_MS])
@pytest.mark.parametrize("together", [1, 40, 500])
def test_jobs_that_fire_are_passed_over_as_they_do_where_nobody_asks_what_is_next(
    m: Machine, next_ms: int | None, together: int
) -> None:
    template = m.create("default/template")
    jobs = Counted()
    due = Due(jobs)
    names = [f"j{number}" for number in range(5_000)]
    jobs.update({name: named(template, name, due_time_ms=T0) for name in names})
    due.add_all(list(jobs.values()))
    most = 0
    for at in range(0, len(names), together):
        before = jobs.looked_up
        moved = {name: replace(jobs[name], due_time_ms=next_ms) for name in names[at:][:together]}
        jobs.update(moved)
        due.add_all(list(moved.values()))
        due.pass_over(2 * len(moved))
        most = max(most, jobs.looked_up - before)
    jobs.looked_up = 0
    jobs["later"] = named(template, "later", due_time_ms=T0 + SECOND_MS)
    due.add(jobs["later"])
    assert due.next_ms() == T0 + SECOND_MS
    assert max(most, jobs.looked_up) <= 2 * together + 2 * HEAD_STEP


def test_jobs_that_leave_one_by_one_in_order_do_not_have_the_rest_gone_through(m: Machine) -> None:
    template = m.create("default/template")
    jobs = Counted()
    due = Due(jobs)
    names = [f"j{number}" for number in range(5_000)]
    jobs.update({name: named(template, name, due_time_ms=T0) for name in names})
    due.add_all(list(jobs.values()))
    for name in names:
        before = jobs.looked_up
        due.leave(jobs[name])
        jobs[name] = replace(jobs[name], due_time_ms=None)
        assert jobs.looked_up - before <= 1
    assert due.next_ms() is None


@pytest.mark.parametrize("seed", range(5))
def test_what_is_due_is_found_however_jobs_have_moved(kept: Kept, seed: int) -> None:
    print(f"seed {seed}")
    chance = random.Random(seed)
    now_ms = T0
    for _ in range(1_500):
        name = f"j{chance.randrange(12)}"
        far_ms = now_ms + chance.randrange(1, 40) * SECOND_MS
        match chance.randrange(8):
            case 0 if name in kept.jobs:
                kept.drop(name)
            case 1:
                kept.put(name, far_ms, paused=True)
            case 2:
                kept.put(name, None)
            case 3:
                now_ms += chance.randrange(3) * SECOND_MS
                found = kept.due.jobs(now_ms, chance.randrange(1, 5))
                if found and chance.randrange(2):
                    kept.fire_together([job.name for job in found], chance.choice((far_ms, None)))
                else:
                    for job in found:
                        kept.fire(job.name, far_ms)
            case _:
                kept.put(name, far_ms)
        live = kept.live()
        found = kept.due.jobs(now_ms, 100)
        assert sorted(job.name for job in found) == sorted(n for ms, n in live if ms <= now_ms)
        times = [job.due_time_ms or 0 for job in found]
        assert times == sorted(times)
        assert kept.due.next_ms() == (live[0][0] if live else None)
        ahead = {second for second in kept.due._buckets if second * SECOND_MS > now_ms}
        assert ahead == {ms // SECOND_MS for ms, _ in live if ms > now_ms}
        assert len(kept.due._seconds) <= 2 * len(kept.due._buckets) + STALE_MIN + 40


@pytest.mark.parametrize("seed", range(20))
def test_edits_within_the_current_second_are_found_on_time(m, seed):
    rng, kept = random.Random(seed), Kept(m)
    for now_ms in range(T0, T0 + 3_000, 7):
        for _ in range(rng.choice((0, 0, 0, 8))):
            kept.put(
                f"a/{rng.randrange(90)}", now_ms + rng.randrange(-9, 900), paused=rng.random() < 0.1
            )
        times = {job.name: job.due_time_ms for job in kept.jobs.values() if not job.paused}
        due = sorted(job.name for job in kept.due.jobs(now_ms, 100))
        assert due == sorted(name for name in times if times[name] <= now_ms), f"seed {seed}"
        for name in due[: rng.randrange(4)]:
            kept.fire(name, now_ms + rng.randrange(1, 2_000))
