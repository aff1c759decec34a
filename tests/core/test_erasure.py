"""`run_retention` and `keep_runs` spare listed work, and nothing else."""

import pytest

from tests.core.test_kept_runs import edit, end, machine, names, ran, wait
from tests.support.machine import NAME
from tocsin_node.core import command as c
from tocsin_node.core import schemas
from tocsin_node.core.model import Overlap
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.snapshot import restore, snapshot


@pytest.fixture
def m():
    m = machine(NAME, schema=schemas.RETAINS_LISTED_WORK, runs_per_job=2)
    yield m
    loaded = restore(snapshot(m.state))
    assert loaded.extras.outlived == m.state.extras.outlived
    assert list(loaded.extras.kept(NAME)) == list(m.state.extras.kept(NAME))
    assert loaded.finished.oldest(9) == m.state.finished.oldest(9)


def dismiss(m, *runs):
    m.done(c.DismissRuns(m.request(), NAME, runs))


def test_listed_runs_stay_whole_and_later_runs_still_expire(m):
    failed = [ran(m, payload=b"%d" % order) for order in range(4)]
    ran(m, payload=b"secret", fails=False)
    wait(m, 31)
    assert [run.payload for run in m.runs()] == [b"0", b"1", b"2", b"3", None]
    assert sorted(failed_runs.names(m.state, NAME)) == sorted(failed)
    assert m.state.dropped_runs == {}


def test_only_an_old_run_that_has_left_the_list_is_erased(m):
    listed, dismissed = ran(m, payload=b"1"), ran(m, payload=b"2")
    wait(m, 31)
    recent = ran(m, payload=b"3")
    dismiss(m, dismissed, recent)
    m.done(c.EraseUnlisted(NAME, (listed, dismissed, recent)))
    assert names(m) == [listed, recent]
    assert undone.count(m.state, NAME) == 1


def test_a_retry_gives_a_run_a_new_age(m):
    name = ran(m, payload=b"1")
    wait(m, 31)
    m.done(c.RetryRuns(m.request(), (name,)))
    end(m, name, fails=False)
    assert m.state.extras.outlived == {}
    wait(m, 31)
    assert m.state.runs[name].payload is None


def test_keep_runs_evicts_a_run_only_after_its_dismissal(m):
    edit(m, keep_runs=1)
    first, second, third = (ran(m, payload=b"x") for _ in range(3))
    assert names(m) == [first, second, third]
    dismiss(m, first)
    newest = ran(m, fails=False)
    assert names(m) == [second, third, newest]


def test_the_limit_on_finished_runs_drops_a_listed_run_and_lists_that(m):
    for _ in range(3):
        ran(m, payload=b"x")
    wait(m, 31)
    m.limits(finished_runs=2)
    assert (len(names(m)), failed_runs.dropped_count(m.state, NAME)) == (2, 1)


@pytest.mark.parametrize("is_revealed", [False, True])
def test_a_run_that_a_policy_cancelled_is_spared_only_if_it_has_a_row(m, is_revealed):
    edit(m, start_deadline_ms=1_000)
    name = m.done(c.TriggerJob(m.request(), NAME, b"x", key="k")).name
    m.now_ms += 2_000
    m.done(c.Lapse(name))
    if is_revealed:
        edit(m, start_deadline_ms=None, overlap=Overlap.ALLOW)
    wait(m, 31)
    m.done(c.EraseUnlisted(NAME))
    (entry,) = undone.all_entries(m.state, NAME)
    assert (m.state.runs[name].payload, entry.key) == ((b"x", "k") if is_revealed else (None, ""))
