"""Prepares the test process, selects and orders the tests, and lists skipped ones at the end."""

import gc
import os
import signal
import sys
from collections.abc import Generator
from pathlib import Path

import pysyncobj.syncobj
import pytest

from tests import budget, tiers
from tests.leftovers import Leftovers
from tests.stage_report import StageReport

pytest.register_assert_rewrite("tests.support", "tests.release.printed")

# Files run in parallel, so the long ones start first and the short ones fill the end.
LONG_FIRST = (
    "cluster/test_survival",
    "shards/test_large_chord",
    "properties/test_histories",
    "fuzz/",
    "leader/false_alarms/",
    "scheduler_sim/",
    "product_sim/",
    "cluster/test_bench",
    "cluster/test_demo",
    "docs/test_first_screen",
    "docs/test_operations",
    "docs/test_commands",
    "release/",
    "workers/test_http_servers",
    "interop/",
    "verify/test_drill",
    "verify/test_live",
    "cluster/",
    "docs/",
    "examples/",
    "promises/",
    "shards/",
    "service/",
    "api/",
    "web/",
    "raft/",
    "worker/",
    "workers/",
    "client/",
    "test_architecture",
    "cli/",
    "features/",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=tiers.TIERS, help="run one tier; see tests/tiers.py")
    parser.addoption("--part", choices=budget.PARTS, help="run one part; see tests/budget.py")
    parser.addoption("--fresh-nodes", action="store_true", help="start every node without forking")


def pytest_configure(config: pytest.Config) -> None:
    from tests.support.forking import ForkedNodes

    if not config.getoption("fresh_nodes"):
        config.pluginmanager.register(ForkedNodes())
    config.pluginmanager.register(StageReport(config))
    config.pluginmanager.register(Leftovers())
    config.addinivalue_line("markers", "slow: takes over a second, or needs more than Python")
    config.addinivalue_line("markers", "quick: runs in `make test` although its file is slow")
    config.addinivalue_line("markers", "broad: slow only because its file is in BROAD_FILES")
    config.addinivalue_line("markers", "repeats: left to `make chaos`, as CI runs a similar case")
    config.addinivalue_line("markers", "fresh_nodes: starts its nodes without forking")
    # A shell's background jobs ignore Ctrl-C, which the processes of tests would inherit.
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


@pytest.fixture
def runs_keep_definitions(monkeypatch):
    """Waiting runs do not follow edits, as under schema 12. Upgraded clusters hold such runs."""
    from tocsin_node.core import command, schemas

    monkeypatch.setattr(schemas, "RUNS_FOLLOW_EDITS", command.SCHEMA + 1)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Caches rewritten assertions and pauses garbage collection, which dominate collection time."""
    gc.disable()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "dont_write_bytecode", False)
            return (yield)
    finally:
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Saves the import of files that have no test for the chosen tier or part."""
    if not collection_path.match("test_*.py"):
        return None
    if config.getoption("part") == "essential" and not budget.has_essential(collection_path):
        return True
    if config.getoption("part") == "broad" and not tiers.is_broad(collection_path):
        return True
    is_quick = config.getoption("tier") == "quick"
    return True if is_quick and tiers.is_wholly_slow(collection_path) else None


@pytest.hookimpl(tryfirst=True)  # before -k, which must not change the tier of a seed
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for option, divide in ("tier", tiers.divide), ("part", budget.divide):
        divided = divide(items)  # The parts need the marks that the tiers add.
        if chosen := config.getoption(option):
            items[:] = divided.pop(chosen)
            config.hook.pytest_deselected(items=[one for rest in divided.values() for one in rest])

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
