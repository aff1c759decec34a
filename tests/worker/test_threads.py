"""Plain handlers share threads without waiting for each other."""

import contextvars
import queue
import subprocess
import sys
import threading
from types import SimpleNamespace

from tocsin.worker._attempts import _threads
from tocsin.worker._attempts._threads import ThreadRunner

PATIENCE = 20.0


def calls(*functions):
    return [SimpleNamespace(name=f"run-{n}", run_sync=each) for n, each in enumerate(functions)]


def test_threads_are_reused_but_context_variables_are_not():
    variable, seen = contextvars.ContextVar("variable", default=0), queue.SimpleQueue()

    def quick():
        seen.put((threading.current_thread(), variable.get()))
        variable.set(1)

    runner, found = ThreadRunner(lambda: None), []
    for _ in range(100):
        runner.add(calls(*[quick] * 5))
        found += [seen.get(timeout=PATIENCE) for _ in range(5)]
    assert len({thread for thread, _ in found}) < 50
    assert {value for _, value in found} == {0}


def test_blocked_calls_delay_neither_other_calls_nor_their_outcomes():
    ended, flushed, barrier = [], threading.Event(), threading.Barrier(21, timeout=PATIENCE)
    runner = ThreadRunner(lambda: len(ended) == 20 and flushed.set())
    for _ in range(20):
        ended.clear()
        flushed.clear()
        runner.add(calls(*[lambda: ended.append(1), barrier.wait] * 20))
        assert flushed.wait(PATIENCE)
        barrier.wait()


def test_idle_threads_exit_and_later_calls_still_run(monkeypatch):
    monkeypatch.setattr(_threads, "IDLE_S", 0.001)
    runner, seen = ThreadRunner(lambda: None), queue.SimpleQueue()
    for _ in range(3):
        runner.add(calls(lambda: seen.put(threading.current_thread())))
        thread = seen.get(timeout=PATIENCE)
        thread.join(PATIENCE)
        assert not thread.is_alive()


def test_tracing_still_works_after_an_interruptible_handler():
    program = """
import sys, types
from tocsin.worker._attempts._interrupt import Interrupt
for is_open in (True, False):
    interrupt = Interrupt(types.SimpleNamespace(on_stop=lambda callback: lambda: None))
    interrupt._open = is_open
    interrupt.close()
sys.settrace(lambda *event: None)
print((lambda: "traced")())
"""
    assert subprocess.check_output([sys.executable, "-c", program], timeout=60) == b"traced\n"
