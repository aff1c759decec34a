"""An error that says nothing about a log loses no log."""

import contextlib
import errno
import functools
import io
import os
import random
import sqlite3

import pytest

from tocsin_node.runlogs.store import Append, Store

OS_CALLS = "open write pwrite stat scandir listdir mkdir unlink rmdir utime statvfs"
OS_ERRORS = errno.EIO, errno.EMFILE, errno.ENOSPC, errno.EACCES, errno.ENOMEM
# SQLite also reports a read that failed with EIO as CORRUPT.
SQLITE_ERRORS = "ERROR", "IOERR", "FULL", "BUSY", "CANTOPEN", "CORRUPT"


class Faults:
    """Counts the calls to files and SQLite, and fails those whose numbers are in `failing`."""

    def __init__(self, patch, chance, failing):
        self.count, self.failing, self.chance = 0, (), chance
        patch.setattr(self, "failing", failing)  # A connection can outlive the patch.
        for name in OS_CALLS.split():
            patch.setattr(os, name, self.wrap(getattr(os, name), self.os_error))
        patch.setattr(io, "open", self.wrap(io.open, self.os_error))
        patch.setattr(os, "posix_fallocate", self.wrap(lambda *_: None, self.os_error))
        methods = {
            name: self.wrap(getattr(sqlite3.Connection, name), self.sqlite_error)
            for name in ("execute", "executemany", "executescript")
        }
        factory = type("Connection", (sqlite3.Connection,), methods)
        connect = functools.partial(sqlite3.connect, factory=factory)
        patch.setattr(sqlite3, "connect", self.wrap(connect, self.sqlite_error))

    def wrap(self, real, error):
        def call(*arguments, **options):
            self.count += 1
            if self.count in self.failing:
                raise error()
            return real(*arguments, **options)

        return call

    def os_error(self):
        return OSError(self.chance.choice(OS_ERRORS), "injected")

    def sqlite_error(self):
        error = sqlite3.OperationalError("injected")
        error.sqlite_errorcode = getattr(sqlite3, f"SQLITE_{self.chance.choice(SQLITE_ERRORS)}")
        return error


def opened(folder):
    return Store(folder, 0)


def key(number):
    return f"{number:064x}"


def read(store, number):
    data = b""
    while part := store.read(key(number), len(data)):
        data += part
    return data


class History:
    """Uploads as a worker does, between the store's upkeep and restarts."""

    def __init__(self, folder, seed):
        self.folder, self.chance = folder, random.Random(seed)
        self.store = opened(folder)
        self.outputs = [self.chance.randbytes(size) for size in (30, 300, 6_000, 15_000)]
        self.acknowledged = [0] * len(self.outputs)

    def play(self):
        upkeep = [self.expire, self.erase, self.fit, self.restart, self.restart, self.expire]
        steps = [self.upload] * 2 + upkeep
        for step in self.upload, *self.chance.sample(steps, len(steps)):
            with contextlib.suppress(OSError):
                step()

    def upload(self):
        chunks = []
        for number, output in enumerate(self.outputs):
            start = self.acknowledged[number]
            end = start + len(output) // self.chance.choice([2, 3])
            last = end >= len(output)
            chunks.append(Append(key(number), "worker", start, output[start:end], last, "a/job"))
        errors = self.store.append_many(chunks)
        for number, error in enumerate(errors):
            if error is None:
                self.acknowledged[number] += len(chunks[number].data)
        return errors

    def expire(self):
        self.store.expire()

    def erase(self):
        self.store.append_many([Append(key(99), "worker", 0, b"x", True, "a/gone")])
        self.store.forget([("a/gone", 2**50)])

    def fit(self):
        self.store.fit(2**30, 0)

    def restart(self):
        old, self.store = self.store, opened(self.folder)
        old.close()

    def check(self):
        self.expire()
        for number, size in enumerate(self.acknowledged):
            assert read(self.store, number)[:size] == self.outputs[number][:size]
        for _ in range(3):
            assert not any(self.upload())
        self.restart()
        for number, output in enumerate(self.outputs):
            assert read(self.store, number) == output
            assert self.store.holding(key(number)).final_size == len(output)
        self.store.forget([("a/job", 2**50)])
        assert not any(self.store.holding(key(n)).owner for n in range(len(self.outputs)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_acknowledged_logs_survive_the_failure_of_each_storage_call(tmp_path, monkeypatch, seed):
    def play(failing_call):
        history = History(tmp_path / str(failing_call), seed)
        try:
            with monkeypatch.context() as patch:
                faults = Faults(patch, random.Random(f"{seed} {failing_call}"), [failing_call])
                history.play()
            history.check()
        except Exception as error:
            error.add_note(f"seed {seed}, failing call {failing_call}")
            raise
        finally:
            history.store.close()
        return faults.count

    call_count = play(0)
    assert call_count > 100
    for call in range(1, call_count + 1):
        play(call)


def test_a_large_batch_fits_the_999_parameters_of_an_old_sqlite(tmp_path, monkeypatch):
    def connect(*arguments, real=sqlite3.connect, **options):
        sql = real(*arguments, **options)
        sql.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999)
        return sql

    monkeypatch.setattr(sqlite3, "connect", connect)
    chunks = [Append(key(n), "worker", 0, b"x", True, "a/job") for n in range(1024)]
    with contextlib.closing(opened(tmp_path)) as store:
        assert not any(store.append_many(chunks))
    with contextlib.closing(opened(tmp_path)) as store:
        assert store.count() == 1024


def test_expiry_keeps_new_logs_while_no_call_succeeds(tmp_path, monkeypatch):
    history = History(tmp_path, 0)
    history.upload()
    history.expire()
    with monkeypatch.context() as patch, contextlib.suppress(OSError):
        Faults(patch, random.Random(0), range(10**6))
        history.expire()
    history.check()
    history.store.close()


def test_a_log_that_continues_while_the_database_is_unreadable_stays_whole(tmp_path, monkeypatch):
    def connect(*_, **__):
        error = sqlite3.OperationalError("unable to open database file")
        error.sqlite_errorcode = sqlite3.SQLITE_CANTOPEN
        raise error

    history = History(tmp_path, 0)
    history.upload()
    history.restart()
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", connect)
        assert not any(history.upload())
    history.check()
    history.store.close()


@pytest.mark.parametrize("damage", [(b"crc INT", b"cxc INT"), (b"TABLE logs", b"T\xffBLE logs")])
def test_a_database_with_a_damaged_schema_is_replaced(tmp_path, damage):
    history, file = History(tmp_path, 0), tmp_path / "small-1.db"
    history.upload()
    history.restart()
    file.write_bytes(file.read_bytes().replace(*damage))
    with contextlib.closing(history.store) as store:
        store.append(key(9), "worker", 0, b"new", last=True, job="a/job")
        assert (read(store, 0), read(store, 9)) == (b"", b"new")
    assert b"new" in file.read_bytes()
