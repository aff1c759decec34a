"""System programs that tests need."""

import os
import shutil

import pytest


def require(program):
    """The program's path. Without it the test is skipped, or fails under CI=true."""
    path = shutil.which(program)
    if path is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(
            f"{program} is not installed"
        )
    return path
