"""Small logs share a database, and otherwise behave like logs in folders."""

import contextlib
import errno
import itertools
import os
import random
import shutil
import sqlite3
import zlib
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from tests.runlogs.test_store import copy
from tests.support.old_schemas import FolderStore
from tests.support.stored_logs import keys_in, small_logs
from tocsin import NotAllowed, Unavailable
from tocsin_node.raft.storage.disk import DISK, Inodes
from tocsin_node.runlogs.store import Append, Copy, Limits, Store

GIB, DAY_S = 1024**3, 86_400


def opened(folder, limits=None):
    return Store(folder, 0, limits)


def restarted(store):
    store.close()
    return opened(store._folder)


def key(number):
    return f"{number:064x}"


def line(number):
    return b"<line %d>\n" % number


def write(store, numbers, job="a/job"):
    chunks = [Append(key(n), "worker", 0, line(n), True, job) for n in numbers]
    assert store.append_many(chunks) == [None] * len(chunks)


def readable(store, count):
    found = {n: data for n in range(count) if (data := store.read(key(n), 0))}
    assert found == {n: line(n) for n in found}
    return list(found)


def content(folder):
    files = (path for path in folder.rglob("*") if path.is_file() and path.suffix != ".reserve")
    return b"".join(path.read_bytes() for path in files)


def test_10_000_logs_of_one_line_take_three_files(tmp_path):
    write(store := opened(tmp_path), range(10_000))
    assert sorted(os.listdir(tmp_path)) == ["small-1.db", "small-1.db-wal", "small.reserve"]
    assert restarted(store).count() == 10_000
    assert store.size_bytes() == pytest.approx(len(content(tmp_path)), rel=0.1)


def test_format_1_stays_readable(tmp_path):
    record = b"\x98\xd9\x40" + b"a" * 64 + b"\xa4by-1\xa3red\xa2ab\xc2\xc3\xcb" + bytes(8)
    record += b"\xc4\x02hi"
    with contextlib.closing(sqlite3.connect(tmp_path / "small-1.db")) as sql, sql:
        sql.execute("CREATE TABLE logs (id INTEGER PRIMARY KEY, crc INTEGER, record BLOB)")
        sql.execute("INSERT INTO logs VALUES (7, ?, ?)", (zlib.crc32(record), record))
    store = FolderStore(tmp_path, 0)
    held = store.holding("a" * 64)
    assert (held.owner, held.namespace, held.job, held.failed) == ("by-1", "red", "ab", False)
    assert (store.read("a" * 64, 0), held.final_size) == (b"hi", 2)


def test_a_refused_chunk_leaves_the_rest_of_its_batch(tmp_path):
    write(store := opened(tmp_path), [1])
    errors = store.append_many([Append(key(n), "other", 0, b"x", True, "a/b") for n in range(3)])
    assert [type(error) for error in errors] == [type(None), NotAllowed, type(None)]
    assert [store.read(key(n), 0) for n in range(3)] == [b"x", line(1), b"x"]


def test_a_batch_of_folders_stops_at_the_inodes_of_raft(tmp_path, monkeypatch):
    monkeypatch.setattr(DISK, "inodes", lambda _: Inodes(999, 260 - len([*tmp_path.rglob("*")])))
    chunks = [Append(key(n), "worker", 0, b"x", True, "a/b") for n in range(3)]
    errors = FolderStore(tmp_path, 0).append_many(chunks)
    assert [type(error) for error in errors] == [type(None), Unavailable, Unavailable]


def test_a_lack_of_inodes_evicts_only_folders(tmp_path):
    write(store := opened(tmp_path), range(5))
    store.close()
    write(store := FolderStore(tmp_path, 0), range(5, 8))
    store.fit(GIB, 0, 5)
    assert readable(store, 8) == [0, 1, 2, 3, 4, 7]


def test_a_reader_never_misses_a_log_that_grows_into_a_folder(tmp_path):
    store, data = opened(tmp_path), random.Random(0).randbytes(9000)

    def grow(offsets):
        for offset in offsets:
            store.append(key(0), "worker", offset, data[offset:][:10], last=False, job="a/b")

    grow([0])
    with ThreadPoolExecutor() as pool:
        growing, seen = pool.submit(grow, range(10, 9000, 10)), data[:10]
        while not growing.done():
            before, seen = seen, store.read(key(0), 0)
            assert seen == data[: max(len(before), len(seen))]
        growing.result()
    store.fit(GIB, 0)
    assert (store.read(key(0), 0), small_logs(tmp_path)) == (data, {})


DAMAGE = {
    "garbage": (lambda path: path.write_bytes(random.Random(0).randbytes(3000)), []),
    "one byte": (
        lambda path: path.write_bytes(path.read_bytes().replace(b"<line 2", b"<line 7")),
        [0, 1, 3, 4],
    ),
    "truncated": (lambda path: os.truncate(path, 5000), []),
    "emptied": (lambda path: os.truncate(path, 0), []),
    "deleted": (os.unlink, []),
    "folder deleted": (lambda path: shutil.rmtree(path.parent), []),
}


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("kind", DAMAGE)
def test_copies_restore_what_damage_has_cost(tmp_path, kind, is_running):
    (damage, left), folder = DAMAGE[kind], tmp_path / "a"
    write(store := opened(folder), range(5))
    write(other := opened(tmp_path / "b"), range(5))
    store = restarted(store)
    if is_running:
        store.count()
    damage(folder / "small-1.db")
    if is_running:
        store._rows._sql.execute("PRAGMA shrink_memory")  # as in a file larger than the cache
    assert readable(store, 5) == left
    assert (store.count(), bool(store.losses)) == (len(left), is_running)
    write(store, [5])
    for number in range(5):
        copy(other, store, key(number))
    assert readable(restarted(store), 6) == list(range(6))


def test_a_file_that_cannot_be_opened_is_passed_over(tmp_path, caplog):
    (tmp_path / "small-1.db").mkdir()
    write(store := opened(tmp_path), [0])
    assert readable(store, 1) == [0]
    assert "cannot read the small run logs in" in caplog.text


@pytest.mark.parametrize("seed", range(3))
def test_erasure_leaves_no_byte_of_rows_that_have_moved(tmp_path, seed):
    store, chance = opened(tmp_path), random.Random(seed)
    for _ in range(3):
        numbers = chance.sample(range(1000), 1000)
        logs = [(key(n), line(n % 7) * chance.randrange(1, 40), f"a/{n % 7}") for n in numbers]
        store.append_many([Append(log, "worker", 0, data, False, job) for log, data, job in logs])
    for job in range(7):
        assert content(tmp_path).count(line(job))
        store.forget([(f"a/{job}", 2**50)])
        assert content(tmp_path).count(line(job)) == 0
        assert len(small_logs(tmp_path)) == sum(n % 7 > job for n in range(1000))


@pytest.mark.parametrize("is_killed", [True, False])
def test_a_kill_or_an_error_on_the_way_to_a_folder_loses_nothing(tmp_path, monkeypatch, is_killed):
    data, left = line(9) * 1000, 0

    def failing(real):
        def call(*arguments):
            nonlocal left
            if (left := left - 1) < 0:
                raise SystemExit if is_killed else OSError(errno.EIO, "broken")
            return real(*arguments)

        return call

    for writes in itertools.count():
        folder, left, stored = tmp_path / str(writes), writes, 0
        write(store := opened(folder), range(2), "a/gone")
        write(store, range(2, 5))
        with monkeypatch.context() as patch, contextlib.suppress(SystemExit, Unavailable):
            for name in "open", "write":
                patch.setattr(os, name, failing(getattr(os, name)))
            for size in 10, 20, 500, 9000:
                store.append(key(9), "worker", 0, data[:size], last=False, job="a/job")
                stored = size
            store.forget([("a/gone", 2**50)])
            store.fit(GIB, 0)
        store._rows.close()
        store = opened(folder)
        store.forget([("a/gone", 2**50)])
        assert readable(store, 5) == [2, 3, 4], writes
        store.append(key(9), "worker", stored, data[stored:], last=True, job="a/job")
        assert store.read(key(9), 0) == data, writes
        store.forget([("a/job", 2**50)])
        assert b"<line" not in content(folder), writes
        if left >= 0:
            break
    assert writes > 5


class Pair:
    """A store that keeps to folders and one that may use rows, under the same operations."""

    def __init__(self, folder, chance):
        self.folders, self.chance = (folder / "old", folder / "new"), chance
        self.limits = Limits(8192, 8192, chance.choice([1024, 8192]), logs=chance.choice([3, 99]))
        self.now_s, self.uses_database = 1e9, chance.random() < 0.8
        self.stores = []
        self.restart()

    def restart(self):
        for store in self.stores:
            store.close()
        kinds = FolderStore, Store if self.uses_database else FolderStore
        self.stores = [
            kind(folder, 0, self.limits) for kind, folder in zip(kinds, self.folders, strict=True)
        ]
        for store in self.stores:
            store._clock = SimpleNamespace(wall_ms=lambda: self.now_s * 1000)

    def switch(self):
        self.uses_database = True
        self.restart()

    def chunk(self, number):
        pick, end = self.chance.choice, self.stores[0].holding(key(number)).end
        offset = pick([end] * 6 + [0, end // 2, end + 7])
        size = pick([0, 20, 20, 20, 300, self.chance.randrange(9000)])
        data = (line(number) * (offset + size))[offset:][:size]
        last, failed = (self.chance.random() < 0.2 for _ in range(2))
        who = pick(["worker"] * 9 + ["other"])
        return Append(key(number), who, offset, data, last, self.job(number), failed)

    def job(self, number):
        return f"{'ab'[number % 2]}/job-{number % 3}"

    def upload(self):
        number = self.chance.randrange(12)
        chunks = [self.chunk(number) for _ in range(self.chance.randint(1, 3))]
        old, new = (list(map(type, store.append_many(chunks))) for store in self.stores)
        assert old == new

    def fill(self):
        chunk = self.chunk(self.chance.randrange(12))
        if (held := self.stores[0].holding(chunk.key)).owner:
            names, idle_s = (
                (held.owner, held.namespace, held.job),
                self.chance.choice([0, 9 * DAY_S]),
            )
            for store in self.stores:
                store.fill(Copy(chunk.key, *names, chunk.failed, idle_s, *chunk[2:5]))

    def wait(self):
        self.now_s += DAY_S * self.chance.choice([1, 10, 20, 365])
        for store in self.stores:
            store.expire()
        self.check_files()

    def erase(self):
        job, ago_s = self.job(self.chance.randrange(6)), self.chance.choice([0, 5, DAY_S])
        for store in self.stores:
            store.forget([(job, (self.now_s - ago_s) * 1000)])
        self.check_files()

    def shrink(self):
        self.stores[1].fit(GIB, 0)

    def check_files(self):
        kept, stored = set(self.stores[0].newest_first()), content(self.folders[1])
        assert keys_in(self.folders[1]) == kept
        assert {key(n) for n in range(12) if line(n) in stored} <= kept

    def check(self):
        old, new = self.stores
        assert old.newest_first() == new.newest_first()
        assert new.size_bytes() <= old.size_bytes()
        assert self.uses_database or not any(self.folders[1].glob("small*"))
        for number in range(12):
            held = old.holding(key(number))
            assert held == new.holding(key(number))
            for offset in itertools.chain([5], *held.segments):
                assert old.read(key(number), offset) == new.read(key(number), offset)


@pytest.mark.parametrize("seed", range(20))
def test_both_layouts_agree_under_a_random_subset_of_operations(tmp_path, monkeypatch, seed):
    pair = Pair(tmp_path, chance := random.Random(seed))

    def add_to(store, log, name, data=b"", real=Store._add_to):
        """Gives files the simulated time."""
        is_changed = data or not (store._folder / log / name).exists()
        real(store, log, name, data)
        if is_changed:
            os.utime(store._folder / log / name, (pair.now_s, pair.now_s))

    monkeypatch.setattr(Store, "_add_to", add_to)
    others = [pair.restart, pair.switch, pair.fill, pair.wait, pair.erase, pair.shrink]
    operations = [pair.upload] * 6 + chance.sample(others, chance.randint(1, 6))
    for _ in range(80):
        pair.now_s += 1
        chance.choice(operations)()
        pair.check()
