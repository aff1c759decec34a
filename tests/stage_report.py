"""Gives scripts/stages.py the time of each test file, and a command to repeat each failure."""

import json
import os
import shlex
import sys
from collections import defaultdict
from pathlib import Path

import pytest

# The variables with which stages choose libraries, seeds and sizes.
VARIABLES = """
PYTHONPATH SEED EXAMPLES TOCSIN_SEED TOCSIN_TEST_SEED TOCSIN_FUZZ_SEED TOCSIN_FUZZ TOCSIN_HISTORIES
TOCSIN_ZONES TOCSIN_ORACLE_COMPARISONS TOCSIN_COMMAND_REPEATS TOCSIN_SOAK_MINUTES
"""


class StageReport:
    def __init__(self, config):
        # Removed, so that neither xdist's workers nor the sessions that tests start write it.
        self._path = os.environ.pop("TOCSIN_STAGE_REPORT", None)
        self._files = defaultdict(lambda: [0.0, 0.0])
        self._failed = {}
        self._cpu_s = 0.0
        names = [name for name in VARIABLES.split() if name in os.environ]
        filters = [f"-W{each}" for each in config.getoption("pythonwarnings") or ()]
        self._command = [f"{name}={shlex.quote(os.environ[name])}" for name in names]
        self._command.append(
            shlex.join([os.path.relpath(sys.executable), "-m", "pytest", *filters])
        )

    def pytest_collection_finish(self):
        self._cpu_s = sum(os.times()[:4])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        before_s, self._cpu_s = self._cpu_s, sum(os.times()[:4])
        report.cpu_s = self._cpu_s - before_s
        return report

    def pytest_runtest_logreport(self, report):
        times = self._files[report.nodeid.partition("::")[0]]
        times[0] += report.duration
        times[1] += getattr(report, "cpu_s", 0.0)  # A crashed worker reports none.
        self.pytest_collectreport(report)

    def pytest_collectreport(self, report):
        if report.failed:
            self._failed[report.nodeid] = " ".join([*self._command, shlex.quote(report.nodeid)])

    def pytest_sessionfinish(self):
        if self._path:
            with Path(self._path).open("a") as file:
                print(
                    json.dumps({"files": self._files, "repeat": [*self._failed.values()]}),
                    file=file,
                )
