"""A handover that a release's import began can be finished with the current commands."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.imports.test_handover import FOLDER, operator, programs
from tests.release.printed import without_new_keys
from tests.support.released import RELEASES
from tocsin._imports.plan import read_plan

__all__ = ["operator", "programs"]

pytestmark = pytest.mark.parametrize("release", RELEASES[3:], ids=str)


@pytest.fixture(autouse=True)
def imported(release, programs):
    shutil.copytree(release.data / "imported", "imported")


def command_of_the_stop_script():
    Path("unready").touch()
    subprocess.run(["sh", FOLDER / "stop.sh", "--now"], check=True)
    return Path("asked").read_text()


def test_the_plan_is_read_whole():
    (stored,) = json.loads((FOLDER / "plan.json").read_text())["steps"]
    (read,) = json.loads(read_plan(FOLDER).text())["steps"]
    assert without_new_keys(read, stored) == stored


async def test_the_jobs_apply_and_the_checks_follow_the_plan(operator):
    assert await operator.check("--applied") == "old: not checked; not applied"
    await operator.run("job apply -f imported")
    assert (await operator.check()).startswith("neither: suspended, too early")
    asked = await operator.run(command_of_the_stop_script())
    assert (asked.exit_code, asked.stdout) == (0, "")
