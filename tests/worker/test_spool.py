"""The spool may lose output, but never misplaces it or exceeds its limits."""

import errno
import os
import random

import pytest

from tocsin.worker._capture import _spool
from tocsin.worker._capture._spool import Budget, Spool


@pytest.fixture(autouse=True)
def small(monkeypatch):
    for name, size in {"HEAD": 300, "TAIL": 200, "BUFFER": 20, "MEMORY": 50, "CHUNK": 64}.items():
        monkeypatch.setattr(_spool, f"{name}_BYTES", size)


def send(spool, written):
    offset, data = spool.peek()
    assert offset >= spool.sent
    assert data == written[offset : offset + len(data)]
    spool.release(offset + len(data))
    return data


def test_unsent_output_keeps_its_head_and_tail():
    spool, written, received = Spool(Budget()), random.Random(1).randbytes(1234), b""
    spool.write(written)
    while spool.sent < spool.size:
        received += send(spool, written)
    assert received == written[:300] + written[-200:]


@pytest.mark.parametrize("seed", range(5))
def test_offsets_and_limits_hold_on_a_failing_disk(seed, monkeypatch):
    chance, pwrite = random.Random(seed), os.pwrite

    def unreliable(file, data, position):
        if chance.random() < 0.05:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(file, data[: chance.randint(1, 99)], position)

    monkeypatch.setattr(os, "pwrite", unreliable)
    monkeypatch.setattr(_spool, "FILES_MAX", 2)
    budget = Budget()
    spools = [(Spool(budget), bytearray()) for _ in range(4)]
    for _ in range(1000):
        spool, written = chance.choice(spools)
        if chance.random() < 0.5:
            written += (data := chance.randbytes(chance.randint(1, 90)))
            spool.write(data)
        else:
            send(spool, written)
        assert budget.memory <= 50
    for spool, written in spools:
        while spool.sent < len(written):
            send(spool, written)
    assert budget.memory == 0
    assert [budget.files.acquire(blocking=False) for _ in range(3)] == [True, True, False]
