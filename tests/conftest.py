"""Prepares the test process, orders the test files, and lists skipped tests at the end."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Generator

import pysyncobj.syncobj
import pytest

pytest.register_assert_rewrite("tests.support")

# Begun first, since two or three files run side by side: what takes long must not come last.
LONG_FIRST = (
    "properties/test_histories",
    "cluster/test_demo",
    "docs/",
    "verify/test_drill",
    "verify/test_live",
    "promises/",
    "cluster/",
    "schedule/test_oracle",
    "worker/",
    "workers/",
    "client/",
    "raft/",
    "api/",
    "service/",
)


def pytest_configure() -> None:
    """What a shell starts in the background ignores Ctrl-C, and so would all that tests start."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True, scope="session")
def _no_saved_login(tmp_path_factory) -> None:
    """Commands must not find the cluster that the developer has signed in to."""
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))


@pytest.fixture(autouse=True, scope="session")
def _no_elections_from_pauses():
    from tests.support.pauses import PauselessClock

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pysyncobj.syncobj, "monotonicTime", PauselessClock())
        yield


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    def place(item: pytest.Item) -> int:
        path = item.nodeid.removeprefix("tests/")
        found = [place for place, start in enumerate(LONG_FIRST) if path.startswith(start)]
        return found[0] if found else len(LONG_FIRST)

    items.sort(key=place)  # stable: the order within a file stays


@pytest.fixture(autouse=True, scope="module")
def _short_garbage_collections() -> None:
    """Leaves the objects of pytest and of earlier files out of garbage collections.

    A full collection of them takes long enough to cause an election among nodes in this process.
    """
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """What a test printed or logged travels as UTF-8; some log text that has no such form."""
    report = yield
    report.sections = [
        (title, text.encode("utf-8", "backslashreplace").decode())
        for title, text in report.sections
    ]
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    if skipped:
        terminalreporter.section(f"NOT TESTED: {len(skipped)} skipped", yellow=True)
        for report in skipped:
            terminalreporter.write_line(f"{report.nodeid}: {_why(report)}")


def _why(report: pytest.TestReport | pytest.CollectReport) -> str:
    """Why a test was skipped, as it says itself."""
    told = report.longrepr
    reason = told[2] if isinstance(told, tuple) else str(told)
    return reason.removeprefix("Skipped: ")
