"""Small logs share files, and otherwise behave like logs in folders."""

import contextlib
import errno
import itertools
import os
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from tests.runlogs.test_store import copy
from tests.support.stored_logs import keys_in, small_logs
from tocsin import NotAllowed, Unavailable
from tocsin_node.raft.storage.disk import DISK, Inodes
from tocsin_node.runlogs import slots
from tocsin_node.runlogs.store import Append, Copy, Limits, Store

GIB, DAY_S = 1024**3, 86_400


def opened(folder, limits=None):
    store = Store(folder, 0, limits)
    store.uses_slots = True
    return store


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
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())


def test_10_000_logs_of_one_line_take_one_file(tmp_path):
    write(store := opened(tmp_path), range(10_000))
    assert os.listdir(tmp_path) == ["small-1.256"]
    assert store.size_bytes() == len(content(tmp_path)) == 256 * 10_000
    assert opened(tmp_path).count() == 10_000


def test_format_1_stays_readable(tmp_path):
    record = b"\x98\xd9\x40" + b"a" * 64 + b"\xa4by-1\xa3red\xa2ab\xc2\xc3\xcb" + bytes(8)
    slot = bytes.fromhex("b73e59fb5e00") + record + b"\xc4\x02hi"
    (tmp_path / "small-1.256").write_bytes(bytes(256) + slot.ljust(256, b"\0"))
    store = Store(tmp_path, 0)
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
    errors = Store(tmp_path, 0).append_many(chunks)
    assert [type(error) for error in errors] == [type(None), Unavailable, Unavailable]


def test_a_lack_of_inodes_evicts_only_folders(tmp_path):
    write(store := opened(tmp_path), range(5))
    store.uses_slots = False
    write(store, range(5, 8))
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
    assert content(tmp_path) == data


DAMAGE = {
    "garbage": (lambda path: path.write_bytes(random.Random(0).randbytes(3000)), []),
    "one byte": (
        lambda path: path.write_bytes(path.read_bytes().replace(b"<line 2", b"<line 7")),
        [0, 1, 3, 4],
    ),
    "truncated": (lambda path: os.truncate(path, 600), [0, 1]),
    "deleted": (os.unlink, []),
    "folder deleted": (lambda path: shutil.rmtree(path.parent), []),
}


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("kind", DAMAGE)
def test_damage_costs_only_its_slots_and_copies_restore_them(tmp_path, kind, is_running):
    (damage, left), folder = DAMAGE[kind], tmp_path / "a"
    write(store := opened(folder), range(5))
    write(other := opened(tmp_path / "b"), range(5))
    damage(folder / "small-1.256")
    store = store if is_running else opened(folder)
    write(store, [5])
    assert readable(store, 6) == [*left, 5]
    for number in range(5):
        copy(other, store, key(number))
    opened(folder).fit(GIB, 0)
    assert readable(opened(folder), 6) == list(range(6))
    assert len(content(folder)) == store.size_bytes() == 6 * 256


def test_a_file_that_cannot_be_opened_is_passed_over(tmp_path, caplog):
    (tmp_path / "small-1.256").mkdir()
    write(store := opened(tmp_path), [0])
    assert readable(store, 1) == [0]
    assert "cannot read the run logs in" in caplog.text


def test_erasure_needs_no_shrinking_and_covers_damaged_slots(tmp_path):
    write(store := opened(tmp_path), range(5), "a/gone")
    store.append(key(5), "worker", 0, b"stays", last=True, job="a/other")
    DAMAGE["one byte"][0](tmp_path / "small-1.256")
    opened(tmp_path).forget([("a/gone", time.time() * 1000 + 1)])
    assert content(tmp_path)[:-256] == bytes(5 * 256)
    assert opened(tmp_path).read(key(5), 0) == b"stays"


def test_a_disk_that_cannot_even_overwrite_gets_space_back(tmp_path, monkeypatch):
    write(store := opened(tmp_path), range(100))

    def pwrite(file, *rest, real=os.pwrite):
        if os.fstat(file).st_size > 96 * 256:
            raise OSError(errno.ENOSPC, "full")
        return real(file, *rest)

    monkeypatch.setattr(os, "pwrite", pwrite)
    store.fit(50 * 256, 0)
    assert readable(store, 100) == list(range(50, 96))
    assert len(content(tmp_path)) == store.size_bytes() == 46 * 256


@pytest.mark.parametrize("is_killed", [True, False])
def test_a_kill_or_an_error_at_any_write_loses_nothing_stored(tmp_path, monkeypatch, is_killed):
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
            for name in "open", "write", "pwrite", "truncate":
                patch.setattr(os, name, failing(getattr(os, name)))
            for size in 10, 20, 500, 9000:
                store.append(key(9), "worker", 0, data[:size], last=False, job="a/job")
                stored = size
            store.forget([("a/gone", 2**50)])
            store.fit(GIB, 0)
        store = opened(folder)
        store.forget([("a/gone", 2**50)])
        assert readable(store, 5) == [2, 3, 4], writes
        store.append(key(9), "worker", stored, data[stored:], last=True, job="a/job")
        assert store.read(key(9), 0) == data, writes
        store.forget([("a/job", 2**50)])
        assert not any(content(folder)), writes
        if left >= 0:
            break
    assert writes > 20


class Pair:
    """A store that keeps to folders and one that may use slots, under the same operations."""

    def __init__(self, folder, chance):
        self.folders, self.chance = (folder / "old", folder / "new"), chance
        self.limits = Limits(8192, 8192, chance.choice([1024, 8192]), logs=chance.choice([3, 99]))
        self.now_s, self.uses_slots = 1e9, chance.random() < 0.8
        self.restart()

    def restart(self):
        self.stores = [Store(folder, 0, self.limits) for folder in self.folders]
        self.stores[1].uses_slots = self.uses_slots
        for store in self.stores:
            store._clock = SimpleNamespace(wall_ms=lambda: self.now_s * 1000)

    def switch(self):
        self.uses_slots = self.stores[1].uses_slots = True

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

    def erase(self):
        job, ago_s = self.job(self.chance.randrange(6)), self.chance.choice([0, 5, DAY_S])
        for store in self.stores:
            store.forget([(job, (self.now_s - ago_s) * 1000)])

    def shrink(self):
        self.stores[1].fit(GIB, 0)
        assert len(content(self.folders[1])) <= self.stores[1].size_bytes() * 9 / 8

    def check(self):
        (old, new), stored = self.stores, content(self.folders[1])
        assert old.newest_first() == new.newest_first()
        assert keys_in(self.folders[1]) == set(new.newest_first())
        assert new.size_bytes() <= old.size_bytes()
        assert self.uses_slots or not small_logs(self.folders[1])
        for number in range(12):
            held = old.holding(key(number))
            assert held == new.holding(key(number))
            assert held.owner or line(number) not in stored
            for offset in itertools.chain([5], *held.segments):
                assert old.read(key(number), offset) == new.read(key(number), offset)


@pytest.mark.parametrize("seed", range(40))
def test_both_layouts_agree_under_a_random_subset_of_operations(tmp_path, monkeypatch, seed):
    pair = Pair(tmp_path, chance := random.Random(seed))

    def add_to(store, log, name, data=b"", real=Store._add_to):
        """Gives files the simulated time."""
        is_changed = data or not (store._folder / log / name).exists()
        real(store, log, name, data)
        if is_changed:
            os.utime(store._folder / log / name, (pair.now_s, pair.now_s))

    monkeypatch.setattr(Store, "_add_to", add_to)
    monkeypatch.setattr(slots, "SPARE_BYTES", chance.choice([0, 512]))
    others = [pair.restart, pair.switch, pair.fill, pair.wait, pair.erase, pair.shrink]
    operations = [pair.upload] * 6 + chance.sample(others, chance.randint(1, 6))
    for _ in range(80):
        pair.now_s += 1
        chance.choice(operations)()
        pair.check()
