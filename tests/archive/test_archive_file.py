"""What the archive's file keeps and removes, given the records of a real state machine."""

import contextlib
import fcntl
import itertools
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from tests.support.bounds import lowered
from tests.support.machine import NAME, Machine
from tocsin_node.archive import reading, removing, spans, writing
from tocsin_node.archive.database import FORMAT, UNDECIDED, Database
from tocsin_node.archive.records import (
    Batch,
    Cursor,
    Definition,
    RunGroup,
    Source,
    Span,
    TimedOut,
    Unavailable,
    decode_run,
)
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.model import AttemptOutcome
from tocsin_node.core.store.removed import Removed

FED, IMPORTED = Source(), Source(is_imported=True)
NO_LIMIT = 2**40


@pytest.fixture
def m():
    machine = Machine()
    machine.done(c.UseSchema(8))
    return machine


@pytest.fixture
def file(tmp_path):
    with contextlib.closing(Database(tmp_path / "archive")) as database:
        yield database


def of_runs(runs, source=FED):
    return Batch(runs=[RunGroup(source, list(map(encode, runs)))])


def last_entry(m):
    batch, jobs = of_runs(m.state.ended), [job for each in m.state.edits for job in each.jobs]
    batch.definitions = [Definition(FED, encode(job), job.update_time_ms) for job in jobs]
    batch.spans = [Span(0, "a", 0, m.state.index, 0, m.now_ms)]
    m.now_ms += 1_000
    return batch


def create(m, job=NAME):
    m.create(job, every_s=0)
    return last_entry(m)


def succeed(m, job=NAME, result=b"sent"):
    name = m.trigger(job).name
    m.done(c.Complete(name, m.grant(name), AttemptOutcome.SUCCEEDED, result=result))
    return last_entry(m)


def delete(m, job=NAME):
    m.done(c.DeleteJob(m.request(), job, 0, False))
    return last_entry(m)


def write(file, *batches, oldest_ms=0, size_bytes=NO_LIMIT):
    for batch in batches:
        file.run(writing.write, batch)
    gone = file.run(removing.gone_jobs, UNDECIDED, Removed("", 0, -1))
    _, has_work = file.run(removing.survey, oldest_ms, size_bytes)
    while has_work and gone:
        gone = file.run(removing.sweep, gone)
    while has_work and file.run(removing.trim, oldest_ms, size_bytes):
        pass


def rows(file, query):
    return file.run(reading.query, query, (), 60).rows


def runs(file):
    return [decode_run(each) for (each,) in rows(file, "SELECT record FROM runs ORDER BY end_ms")]


def coverage(file, m, namespace):
    return spans.coverage(file.run(reading.contents), m.state, namespace, skew_ms=0)


def in_every_order(*batches):
    for order in itertools.permutations(batches):
        with contextlib.closing(Database()) as file:
            for batch in (*order, order[0]):
                write(file, batch)
            yield file


def test_a_survey_finds_work_only_if_something_is_to_be_removed(file, m):
    def has_work(oldest_ms=0, size_bytes=NO_LIMIT):
        return file.run(removing.survey, oldest_ms, size_bytes)[1]

    write(file, create(m), succeed(m))
    assert not has_work()
    assert has_work(oldest_ms=m.now_ms)
    assert has_work(size_bytes=1)
    file.run(writing.write, delete(m))
    assert has_work()
    write(file)
    assert not has_work()
    assert has_work(oldest_ms=m.now_ms)  # Only the definition is left.


def test_a_run_is_fed_although_its_entry_evicts_it(m):
    m.limits(runs_per_job=1)
    create(m)
    names = tuple(m.trigger().name for _ in range(3))
    m.done(c.CancelRuns(m.request(), names, ""))
    assert len(m.state.runs) == 1
    assert tuple(run.name for run in m.state.ended) == names


def test_the_last_end_wins_and_a_run_from_memory_never_replaces_a_whole_one(m):
    create(m)
    name = m.trigger().name
    failed = m.fail(name, m.grant(name), retryable=False)
    m.done(c.RetryRuns(m.request(), (name,)))
    whole = m.done(c.Complete(name, m.grant(name), AttemptOutcome.SUCCEEDED, result=b"sent"))
    erased = of_runs([replace(whole, result=b"")], IMPORTED)
    for file in in_every_order(of_runs([failed]), of_runs([whole]), erased):
        assert runs(file) == [whole]


@pytest.mark.parametrize("history", ["retried", "restored", "restored and retried"])
def test_an_import_replaces_only_an_end_that_it_continues(m, history):
    """The file has no span of the time between the two ends, and the import follows a restore."""
    create(m)
    name = m.trigger().name
    first = m.fail(name, m.grant(name), retryable=False)
    m.now_ms += 1_000
    m.done(c.RetryRuns(m.request(), (name,)))
    last = m.done(c.Complete(name, m.grant(name), AttemptOutcome.SUCCEEDED))
    if "restored" in history:
        retries = int("retried" in history)
        stage = replace(last.stage, attempts=last.attempts[1:], hand_retry_count=retries)
        last = replace(last, stage=stage)
    imported = of_runs([last], Source(restore_ms=m.now_ms + 1_000, is_imported=True))
    for file in in_every_order(of_runs([first]), imported):
        assert runs(file) == ([first, last] if "restored" in history else [last])


def test_an_import_keeps_an_end_without_an_attempt(m):
    """A restore undid a cancellation. The run then failed and was retried, before another one."""
    create(m)
    name = m.trigger().name
    backup = snapshot.snapshot(m.state)
    m.done(c.CancelRuns(m.request(), (name,), ""))
    (cancelled,) = m.state.ended
    m.state = snapshot.restore(backup)
    m.now_ms += 1_000
    m.fail(name, m.grant(name), retryable=False)
    m.done(c.RetryRuns(m.request(), (name,)))
    last = m.done(c.Complete(name, m.grant(name), AttemptOutcome.SUCCEEDED))
    imported = of_runs([last], Source(restore_ms=m.now_ms + 1_000, is_imported=True))
    for file in in_every_order(of_runs([cancelled]), imported):
        assert runs(file) == [cancelled, last]


def test_one_failed_read_does_not_set_the_file_aside(m, file):
    write(file, create(m), succeed(m))
    errors = [sqlite3.DatabaseError("database disk image is malformed")]
    errors[0].sqlite_errorcode = sqlite3.SQLITE_CORRUPT  # as SQLite reports EIO

    def count(database):
        if errors:
            raise errors.pop()
        return database.value("SELECT count(*) FROM runs")

    assert (file.run(count), file.unused_file()) == (1, "")


def test_a_run_that_ends_again_after_a_restore_keeps_both_ends(m):
    create(m)
    before = succeed(m)
    (first,) = m.state.ended
    again = replace(first, stage=replace(first.stage, end_index=10**9, end_time_ms=m.now_ms + 1))
    after = of_runs([again], Source(restore_ms=m.now_ms))
    for file in in_every_order(before, after):
        assert runs(file) == [first, again]


def test_a_deleted_jobs_runs_do_not_return_and_its_definitions_stay(m):
    batches = create(m), succeed(m), delete(m), create(m), succeed(m, result=b"new")
    for file in in_every_order(*batches):
        assert [run.result for run in runs(file)] == [b"new"]
        lasted = "SELECT is_deleted, replaced_ms - time_ms FROM definitions ORDER BY version"
        assert rows(file, lasted) == [(0, 2_000), (1, 0), (0, None)]


def test_age_removes_runs_and_replaced_definitions_only(m, file):
    write(file, create(m), succeed(m), create(m, "a/gone"), delete(m, "a/gone"))
    oldest_ms = m.now_ms - 1
    write(file, succeed(m, result=b"new"), oldest_ms=oldest_ms)
    assert [run.result for run in runs(file)] == [b"new"]
    assert rows(file, "SELECT job FROM definitions") == [(NAME,)]
    assert coverage(file, m, "a") == (oldest_ms + 1, oldest_ms + 1, [])


def test_the_largest_namespace_loses_its_oldest_runs_and_a_peer_learns_that(m, file):
    write(file, create(m, "small/j"), succeed(m, "small/j"), create(m, "big/j"))
    write(file, *(succeed(m, "big/j", bytes(16_000)) for _ in range(100)), size_bytes=2**20)
    small, *big = runs(file)
    assert 0.9 * 2**20 < file.size_bytes() <= 2**20
    assert (small.job, big[-1]) == ("small/j", m.state.ended[0])

    with contextlib.closing(Database()) as peer:
        cursor = Cursor(0, 0, m.now_ms, file=file.file_id())
        while cursor is not None:
            page = file.run(reading.page, cursor)
            write(peer, page.batch)
            cursor = page.following
        write(peer, Batch(spans=reading.held_spans(file)))
        assert runs(peer) == runs(file)
        for each in file, peer:
            assert coverage(each, m, "small").runs_since_ms == 0
            assert coverage(each, m, "big").runs_since_ms == big[0].end_time_ms - 999


def test_offboarding_removes_definitions_only_if_the_team_had_no_job_left(m, file):
    for job in "a/gone", "a-b/gone", "a0/gone":
        write(file, create(m, job), delete(m, job))
    write(file, create(m, "a0/kept"))
    mark_ms = m.now_ms - 1
    write(file, create(m, "a/gone"), create(m, "a/later"), delete(m, "a/later"))
    write(file, delete(m, "a0/kept"))
    for team in "a", "a0":
        file.run(removing.offboard, team, mark_ms, 0)
    left = dict(rows(file, "SELECT job, count(*) FROM definitions GROUP BY job"))
    assert left == {"a-b/gone": 2, "a0/gone": 2, "a0/kept": 2, "a/gone": 1, "a/later": 2}
    # A restore can lose the mark, so the file itself must say what it lacks.
    since = [coverage(file, m, team).definitions_since_ms for team in ("a", "a0")]
    assert since == [mark_ms + 1, 0]


def test_a_peer_learns_the_owner_of_each_record(m, file):
    for owner_ms in 0, 5, 7:
        created, ended = create(m, f"a/j{owner_ms}"), succeed(m, f"a/j{owner_ms}")
        created.definitions = [replace(each, owner_ms=owner_ms) for each in created.definitions]
        ended.runs = [replace(each, owners_ms=[owner_ms]) for each in ended.runs]
        write(file, created, ended)
    with contextlib.closing(Database()) as peer:
        for table in "definitions", "runs":
            cursor = Cursor(0, 0, m.now_ms, table == "runs", file=file.file_id())
            write(peer, file.run(reading.page, cursor).batch)
            assert rows(peer, f"SELECT owner_ms FROM {table} ORDER BY job") == [(0,), (5,), (7,)]  # noqa: S608


def set_policy(m, name, *queues, **options):
    m.now_ms += 1
    m.done(c.ApplyAccess(m.request(), namespaces=(NamespacePolicy(name, queues),), **options))
    return m.now_ms


@pytest.mark.parametrize("schema", [7, 8])
def test_an_emptied_or_pruned_policy_leaves_a_mark(schema):
    m = Machine()
    m.done(c.UseSchema(schema))
    for team in "abc":
        set_policy(m, team, "q")
    emptied_ms = set_policy(m, "a")
    set_policy(m, "a", "new")
    kept = NamespacePolicy("a", ("new",)), NamespacePolicy("c", ("other",))
    m.done(c.ApplyAccess(m.request(), namespaces=kept, prune=True))
    access = snapshot.restore(snapshot.snapshot(m.state)).access
    expected = [emptied_ms, m.now_ms, 0] if schema == 8 else [0, 0, 0]
    assert list(map(access.offboarded_ms, "abc")) == expected


def test_ordinary_edits_of_a_policy_leave_no_mark(m):
    def set_quota(name, *queues):
        policy = NamespacePolicy(name, queues, max_jobs=5)
        m.done(c.ApplyAccess(m.request(), namespaces=(policy,)))

    set_quota("open")
    set_policy(m, "open")
    m.done(c.EnableAuth())
    for name in "open", "new":
        set_policy(m, name)
    set_quota("default", "default")
    set_quota("a", "q")
    set_policy(m, "a", "q", prune=True)
    assert m.state.access.offboarded == {}


def test_a_forgotten_mark_still_hides(m):
    with lowered({"rules.auth.access.RECORDS_MAX": 3}):
        times = [set_policy(m, f"t{n}", "q", prune=True) for n in range(10)]
    assert len(m.state.access.offboarded) <= 4
    assert all(m.state.access.offboarded_ms(f"t{n}") >= times[n + 1] for n in range(9))


def test_a_query_cannot_write_and_is_limited_in_time_and_size(m, file):
    write(file, create(m))
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT {} FROM n"
    with pytest.raises(Unavailable, match="readonly"):
        rows(file, "DELETE FROM definitions")
    with pytest.raises(TimedOut):
        file.run(reading.query, endless.format("max(i)"), (), 0.01)
    assert file.run(reading.query, endless.format("zeroblob(100000)"), (), 60).is_cut
    write(file, succeed(m))
    assert len(runs(file)) == 1


def test_another_clusters_file_is_set_aside_for_every_process(m, file, tmp_path):
    write(file, create(m), succeed(m))
    first = file.file_id()
    with contextlib.closing(Database(tmp_path / "archive")) as other:
        other.run(removing.leave_other_cluster, "a")
        assert len(runs(file)) == 1
        other.run(removing.leave_other_cluster, "b")
    assert runs(file) == []
    assert file.unused_file() == str(tmp_path / "archive/archive-1.db")
    with pytest.raises(Unavailable, match="replaced"):
        file.run(writing.write, succeed(m), 0, first)


def test_a_newer_format_is_left_alone(file, tmp_path):
    file.sql.execute(f"PRAGMA user_version = {FORMAT + 1}")
    file.close()
    with pytest.raises(Unavailable, match="a newer release"):
        runs(file)
    assert [path.name for path in (tmp_path / "archive").glob("archive-*")] == ["archive-1.db"]


def test_a_file_that_missed_an_offboarding_removes_what_its_peer_removed(m, file):
    first = create(m, "a/gone")
    write(file, first)
    with contextlib.closing(Database()) as peer:
        write(peer, first, delete(m, "a/gone"))
        mark_ms = m.now_ms
        write(peer, create(m, "b/later"))
        peer.run(removing.offboard, "a", mark_ms, 0)
        ((job, uid, *_),) = file.run(removing.current_jobs, "")
        file.run(removing.end_jobs, [(job, uid)], m.now_ms)
        file.run(removing.offboard, "a", mark_ms, 0)
        assert rows(file, "SELECT job FROM definitions") == [("a/gone",)]  # It may have been kept.
        cursor = Cursor(0, first.spans[0].to_ms, m.now_ms, file=peer.file_id())
        while cursor is not None:
            page = peer.run(reading.page, cursor)
            write(file, page.batch)
            cursor = page.following
    file.run(removing.offboard, "a", mark_ms, 0)
    assert rows(file, "SELECT job FROM definitions") == [("b/later",)]


def test_current_definitions_over_the_size_leave_other_teams_some_runs(m, file):
    write(file, create(m), succeed(m))
    for number in range(40):
        m.create(f"big/j{number}", payload=bytes(50_000))
        write(file, last_entry(m), size_bytes=1_000_000)
    assert file.size_bytes() > 2_000_000
    assert len(runs(file)) == 1


def test_removed_runs_leave_neither_bytes_nor_space_in_the_files(m, tmp_path):
    with contextlib.closing(Database(tmp_path)) as file:
        write(file, create(m), *(succeed(m, result=b"card-4242" * 5_000) for _ in range(30)))
        write(file, delete(m))
        file.run(removing.compact)
        held = b"".join(path.read_bytes() for path in tmp_path.iterdir())
        assert b"card-4242" not in held
        assert len(held) < 300_000


def test_a_deleted_file_takes_its_log_with_it(m, tmp_path):
    with (
        contextlib.closing(Database(tmp_path)) as file,
        contextlib.closing(Database(tmp_path)) as other,
    ):
        write(file, create(m))
        assert rows(other, "SELECT job FROM definitions") == [(NAME,)]
        (tmp_path / "archive-1.db").unlink()
        write(file, succeed(m))
        assert not list(tmp_path.glob("archive-1.*"))


def test_several_processes_can_open_a_new_file_at_once(tmp_path):
    def file_id(folder, ready):
        with contextlib.closing(Database(folder)) as database:
            ready.wait()
            return database.run(Database.file_id)

    with ThreadPoolExecutor(4) as pool:
        for number in range(10):
            opening = tmp_path / str(number), threading.Barrier(4)
            opened = [pool.submit(file_id, *opening) for _ in range(4)]
            assert len({each.result() for each in opened}) == 1


def test_every_write_and_checkpoint_holds_the_write_lock(m, file, tmp_path, monkeypatch):
    monkeypatch.setattr(removing, "STEP_ROWS", 2)  # so that `trim` frees pages too
    locked = {}

    def note(statement):
        with (tmp_path / "archive/write.lock").open("a") as other:
            try:
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
                is_locked = False
            except BlockingIOError:
                is_locked = True
        locked.setdefault(statement.partition("(")[0], set()).add(is_locked)

    file.sql.set_trace_callback(note)
    write(file, create(m), succeed(m, result=bytes(50_000)), delete(m))
    file.run(removing.compact)
    for each in "BEGIN IMMEDIATE", "COMMIT", "PRAGMA incremental_vacuum", "PRAGMA wal_checkpoint":
        assert locked[each] == {True}, each
    with file.writing(), contextlib.closing(Database(tmp_path / "archive")) as reader:
        assert runs(reader) == []


def test_an_old_sqlite_is_refused_with_the_version_that_is_needed(file, tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 23, 1))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.23.1")
    with pytest.raises(Unavailable, match=r"needs SQLite 3\.24 or later .* has 3\.23\.1"):
        runs(file)
    assert not any(path.stat().st_size for path in (tmp_path / "archive").iterdir())


@pytest.mark.parametrize("cause", ["size", "age", "deletion"])
def test_removing_large_runs_takes_little_space_in_the_write_ahead_log(
    m, file, tmp_path, monkeypatch, cause
):
    monkeypatch.setattr(removing, "STEP_BYTES", 200_000)
    write(file, create(m), *(succeed(m, result=bytes(50_000)) for _ in range(40)))
    file.run(writing.write, delete(m))
    file.run(removing.compact)
    if cause == "deletion":
        gone = file.run(removing.gone_jobs, UNDECIDED, Removed("", 0, -1))
        assert file.run(removing.sweep, gone) == gone
    else:
        assert file.run(removing.trim, *((0, 1) if cause == "size" else (m.now_ms, NO_LIMIT)))
    assert len(runs(file)) == 36
    assert (tmp_path / "archive/archive-1.db-wal").stat().st_size < 400_000
