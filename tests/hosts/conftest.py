import os
from pathlib import Path

import pytest

from tests.support import hosts

# `make test-hosts` installs the built wheel here.
PROGRAMS = Path(__file__).resolve().parents[2] / ".tools/hosts/bin"


@pytest.fixture
def network(tmp_path):
    missing = hosts.missing_requirement()
    if not missing and not (PROGRAMS / "tocsin").exists():
        missing = "the wheel is not installed: run make test-hosts"
    if missing:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(missing)
    with hosts.network(tmp_path, PROGRAMS) as created:
        yield created
        print(created.logs())
