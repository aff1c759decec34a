"""One member's log folders, and their limits. See test_small_logs.py for the database."""

import os
import random
import shutil
import time
from types import SimpleNamespace

import pytest

from tests.support.old_schemas import FolderStore
from tocsin import InvalidArgument, NotAllowed, Unavailable
from tocsin_node.runlogs import store as module
from tocsin_node.runlogs.cluster import ranked
from tocsin_node.runlogs.store import BLOCK_BYTES, Limits

A, B, C = "a" * 64, "b" * 64, "c" * 64
MIB = 1024**2


@pytest.fixture
def store(tmp_path):
    return FolderStore(tmp_path / "logs", 256 * MIB)


def add(store, offset, data, key=A, last=False):
    store.append(key, "worker", offset, data, last=last, job=f"team/{key}")


def test_stored_bytes_never_change(store):
    add(store, 0, b"abc")
    add(store, 0, b"XXXdef")
    add(store, 10, b"end", last=True)
    add(store, 13, b"more")
    assert [store.read(A, offset) for offset in (0, 6, 11)] == [b"abcdef", b"", b"nd"]
    assert store.holding(A).final_size == 13
    with pytest.raises(NotAllowed):
        store.append(A, "other", 13, b"x", last=False, job=f"team/{A}")


def test_an_attempt_keeps_64_mib_of_head_and_tail(store):
    for number in range(70):
        add(store, number * MIB, bytes([number]) * MIB)
    kept = [*range(32), *range(38, 70)]
    assert store.holding(A).segments == [(n * MIB, (n + 1) * MIB) for n in kept]
    assert [store.read(A, n * MIB)[0] for n in kept] == kept


@pytest.mark.parametrize("limits", [Limits(total_bytes=4 * BLOCK_BYTES), Limits(logs=2)])
def test_a_full_node_deletes_its_oldest_log_even_after_a_restart(tmp_path, store, limits):
    add(store, 0, b"a", A)
    add(store, 0, b"b", B)
    age(tmp_path, B, 1)
    add(FolderStore(tmp_path / "logs", 0, limits), 0, b"c", C)
    assert [store.read(key, 0) for key in (A, B, C)] == [b"a", b"", b"c"]


FIVE_LOGS = [Limits(total_bytes=10 * BLOCK_BYTES), Limits(logs=5)]


def write(store, number, job, failed=False):
    store.append(f"{number:064}", "worker", 0, b"x", last=True, job=job, failed=failed)


def kept(folder):
    return sorted(map(int, os.listdir(folder / "logs")))


@pytest.mark.parametrize("limits", FIVE_LOGS)
@pytest.mark.parametrize("restart", [False, True])
def test_a_full_node_deletes_from_the_namespace_that_holds_the_most(tmp_path, limits, restart):
    store = FolderStore(tmp_path / "logs", 0, limits)
    for number in range(20):
        write(store, number, "small-team/job" if number < 2 else "large/job")
        age(tmp_path, f"{number:064}", 20 - number)
        if restart:
            store = FolderStore(tmp_path / "logs", 0, limits)
    assert kept(tmp_path) == [0, 1, 17, 18, 19]


@pytest.mark.parametrize("restart", [False, True])
def test_failures_and_each_jobs_newest_log_go_last(tmp_path, restart):
    store = FolderStore(tmp_path / "logs", 0, Limits(logs=4))
    for number in range(10):
        write(store, number, "team/rare" if number == 1 else "team/busy", failed=number == 0)
        age(tmp_path, f"{number:064}", 20 - number)
        if restart:
            store = FolderStore(tmp_path / "logs", 0, Limits(logs=4))
    assert kept(tmp_path) == [0, 1, 8, 9]
    for number in range(10, 13):
        write(store, number, "team/busy", failed=True)
    assert kept(tmp_path) == [1, 10, 11, 12]


def test_a_node_keeps_10_gib(tmp_path, store):
    (tmp_path / "logs" / A).mkdir(parents=True)
    with (tmp_path / "logs" / A / "0").open("wb") as sparse:
        sparse.truncate(10 * 1024 * MIB - 3 * BLOCK_BYTES)
    add(store, 0, b"b", B)
    assert store.holding(A).segments
    add(store, 0, b"c", C)
    assert not store.holding(A).segments


def test_logs_expire_after_30_days(tmp_path, store):
    for key, days in ((A, 30.1), (B, 29.9)):
        add(store, 0, b"x", key)
        age(tmp_path, key, days)
    store.expire()
    assert os.listdir(tmp_path / "logs") == [B]


def test_writes_stop_at_the_space_that_raft_needs(store, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1280 * MIB + 3))
    store.fit(MIB, 1280 * MIB)
    add(store, 0, b"abc")
    with pytest.raises(Unavailable, match="the journal needs"):
        add(store, 3, b"defg")
    assert store.read(A, 0) == b"abc"


def test_a_lower_limit_deletes_at_once_in_the_usual_order(tmp_path, store):
    for number in range(10):
        write(store, number, "small/job" if number < 2 else "large/job")
    store.fit(10 * BLOCK_BYTES, 0)
    assert kept(tmp_path) == [0, 1, 7, 8, 9]
    write(store, 10, "large/job")
    assert kept(tmp_path) == [0, 1, 8, 9, 10]


def test_a_deleted_job_loses_only_the_logs_from_before_its_deletion(tmp_path, store):
    for number, (job, days) in enumerate([("a/gone", 3), ("a/other", 3), ("a/gone", 1)]):
        write(store, number, job)
        age(tmp_path, f"{number:064}", days)
    FolderStore(tmp_path / "logs", 0).forget(
        [("a/gone", (time.time() - 2 * 86_400) * 1000), ("b/c", 0)]
    )
    assert kept(tmp_path) == [1, 2]


def test_gaps_cannot_create_unlimited_files(store, monkeypatch):
    monkeypatch.setattr(module, "SEGMENTS_MAX", 2)
    add(store, 0, b"x")
    add(store, 2, b"x")
    with pytest.raises(InvalidArgument):
        add(store, 4, b"x")


def test_placement_is_even_and_stable_when_a_member_joins():
    keys = [str(number) for number in range(900)]
    for key in keys:
        assert [member for member in ranked(key, "dcba") if member != "d"] == ranked(key, "abc")
    assert all(550 < sum(m in ranked(key, "abc")[:2] for key in keys) < 650 for m in "abc")


def age(folder, key, days):
    for file in (folder / "logs" / key).iterdir():
        os.utime(file, (time.time() - days * 86_400,) * 2)


def copy(source, target, key=A):
    """Sends what the target lacks, and returns the number of bytes."""
    own, sent = source.holding(key), 0
    for offset, end in source.gaps(own, target.holding(key)):
        data = source.read(key, offset)[: end - offset]
        names = own.owner, own.namespace, own.job
        last = end == own.final_size
        target.fill(module.Copy(key, *names, own.failed, own.idle_s, offset, data, last))
        sent += len(data)
    return sent


@pytest.mark.parametrize("seed", range(20))
def test_members_with_any_parts_of_a_log_converge(tmp_path, seed):
    chance, limits = random.Random(seed), Limits(head_bytes=16, tail_bytes=16, segment_bytes=8)
    stores = [FolderStore(tmp_path / name, 0, limits) for name in "ab"]
    data = chance.randbytes(chance.randrange(1, 60))
    for offset in range(0, len(data), 5):
        for each in chance.sample(stores, chance.choice([1, 1, 2])):
            add(each, offset, data[offset : offset + 5], last=offset + 5 >= len(data))
    copy(*stores)
    copy(*reversed(stores))
    kept = [offset for offset in range(len(data)) if not 16 <= offset < len(data) - 8]
    for each, other in (stores, reversed(stores)):
        assert each.gaps(each.holding(A), other.holding(A)) == []
        assert each.holding(A).final_size == len(data)
        assert bytes(each.read(A, offset)[0] for offset in kept) == bytes(data[k] for k in kept)


def test_a_copy_expires_with_its_original(tmp_path, store):
    other = FolderStore(tmp_path / "other", 0)
    add(other, 0, b"new", key=B)
    add(store, 0, b"old", last=True)
    age(tmp_path, A, 31)
    assert copy(store, other) == 3
    other.expire()
    assert other.newest_first() == [B]


def test_a_full_member_takes_only_copies_newer_than_the_log_it_would_delete(tmp_path, store):
    add(store, 0, b"x")
    age(tmp_path, A, 2)
    assert store.idle_s_max() == 30 * 86_400
    assert round(FolderStore(tmp_path / "logs", 0, Limits(logs=1)).idle_s_max() / 86_400) == 2
