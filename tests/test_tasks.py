"""No task of a node or of its web process fails unnoticed."""

import ast
import asyncio
from pathlib import Path

import pytest

import tocsin_node
from tocsin_node.runtime import tasks

PACKAGE = Path(tocsin_node.__file__).parent
# Commands and test tools, which run in the foreground and await their tasks.
FOREGROUND = {"cli", "demo", "embedded", "verify"}
STARTERS = {"create_task", "ensure_future", "Task", "run_coroutine_threadsafe"}


def task_starts(source):
    """The lines that call a function that starts a task."""
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and getattr(node.func, "attr", getattr(node.func, "id", "")) in STARTERS
    ]


def test_every_task_starts_in_the_tasks_module():
    found = [
        f"{path.relative_to(PACKAGE)}:{line}"
        for path in sorted(PACKAGE.rglob("*.py"))
        if path.relative_to(PACKAGE).parts[0] not in FOREGROUND and path != Path(tasks.__file__)
        for line in task_starts(path.read_text())
    ]
    assert not found, "use spawn, keep_running or essential from tocsin_node.runtime.tasks"


@pytest.mark.parametrize(
    "source",
    ["asyncio.create_task(f())", "self._loop.create_task(f())", "ensure_future(f())", "Task(f())"],
)
def test_the_search_finds_a_task(source):
    assert task_starts(source) == [1]


async def fail():
    raise KeyError("bug")


async def test_a_failure_is_logged_while_the_owner_holds_the_task(caplog):
    task = tasks.spawn(fail(), "counting")
    await asyncio.wait([task])
    (record,) = caplog.records
    assert (record.levelname, record.exc_info[0]) == ("ERROR", KeyError)
    assert "counting" in record.getMessage()
    with pytest.raises(KeyError):
        await task


async def test_expected_failures_and_cancellation_are_not_logged(caplog):
    cancelled = tasks.keep_running(asyncio.Event().wait, "waiting")
    await asyncio.wait([tasks.spawn(fail(), "counting", expected=(LookupError,))])
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert cancelled.cancelled()
    assert not caplog.records


async def test_a_loop_restarts_with_bounded_backoff_until_it_returns(caplog, monkeypatch):
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)

    async def loop():
        if len(pauses) < 7:
            await fail()

    monkeypatch.setattr(tasks.asyncio, "sleep", sleep)
    await tasks.keep_running(loop, "counting")
    assert pauses == [1, 2, 4, 8, 16, 30, 30]
    assert [record.exc_info[0] for record in caplog.records] == [KeyError] * 7


async def test_an_essential_task_stops_the_process():
    fatal = []
    await asyncio.wait([tasks.essential(fail(), "counting", fatal.append)])
    assert [type(error) for error in fatal] == [KeyError]
