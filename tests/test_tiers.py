"""The division of the main suite into tiers."""

import os
import subprocess
import sys

import pytest

from tests import tiers

FILES = {
    "test_plain.py": """
import pytest

def test_new(): ...

@pytest.mark.slow
def test_marked(): ...

@pytest.mark.parametrize("size", [1, pytest.param(2, marks=pytest.mark.repeats)])
def test_sizes(size): ...

@pytest.mark.skipif(False, reason="needs a program")
def test_conditional(): ...

@pytest.mark.parametrize("size", ["a", "b"])
@pytest.mark.parametrize("seed", [7, 8, 9])
def test_seeds(seed, size): ...
""",
    "test_harness.py": """
import pytest
from tests.support.programs import require

def test_program(): ...

@pytest.mark.quick
def test_exception(): ...
""",
    "test_module.py": "from tests.support import folders, programs\ndef test_module(): ...",
}


def collect(folder, *options):
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--collect-only", "-q"]
    env = os.environ | {
        "PYTHONPATH": str(tiers.TESTS.parent),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    output = subprocess.check_output([*command, *options], cwd=folder, env=env, text=True)
    return {line.partition("::test_")[2] for line in output.splitlines() if "::test_" in line}


def test_each_test_is_in_exactly_one_tier(tmp_path):
    for name, source in FILES.items():
        (tmp_path / name).write_text(source)
    quick = {"new", "sizes[1]", "exception", "seeds[7-a]", "seeds[7-b]", "seeds[8-a]", "seeds[8-b]"}
    slow = {"marked", "conditional", "seeds[9-a]", "seeds[9-b]", "program", "module"}
    assert collect(tmp_path, "--tier=quick") == quick
    assert collect(tmp_path, "--tier=slow") == slow
    assert collect(tmp_path, "--tier=repeats") == {"sizes[2]"}
    assert collect(tmp_path) == quick | slow | {"sizes[2]"}


@pytest.mark.slow
def test_only_counted_seeds_are_left_to_the_long_runs(tmp_path):
    lists = {"many": range(50), "few": range(9), "chosen": [*range(20), 77]}
    tests = (
        f"@pytest.mark.parametrize('seed', {seeds})\ndef test_{name}(seed): ...\n"
        for name, seeds in lists.items()
    )
    (tmp_path / "test_seeds.py").write_text("import pytest\n" + "".join(tests))
    assert collect(tmp_path, "--tier=seeds") == {"few[8]", *(f"many[{n}]" for n in range(10, 50))}


@pytest.mark.slow
def test_ci_keeps_exactly_the_tests_that_a_broad_file_takes_from_the_quick_tier(tmp_path):
    (tmp_path / "test_plain.py").write_text(FILES["test_plain.py"])
    quick, slow = collect(tmp_path, "--tier=quick"), collect(tmp_path, "--tier=slow")
    (tmp_path / "test_other.py").write_text("def test_other(): ...")
    (tmp_path / "conftest.py").write_text(
        "from tests import tiers\n"
        "tiers.TESTS, tiers.BROAD_FILES = tiers.Path(__file__).parent, ['test_plain.py']"
    )
    assert collect(tmp_path, "--tier=quick") == {"other"}
    assert collect(tmp_path, "--tier=slow", "--part=broad") == quick
    assert collect(tmp_path, "--tier=slow", "--part=rest") == slow


def test_every_folder_with_a_broad_file_keeps_quick_ones():
    for folder in {path.partition("/")[0] for path in tiers.BROAD_FILES}:
        assert not all(map(tiers.is_wholly_slow, (tiers.TESTS / folder).rglob("test_*.py"))), folder


def test_the_lists_name_files_that_exist():
    paths = *tiers.SLOW_PATHS, *tiers.BROAD_FILES
    assert [path for path in paths if not (tiers.TESTS / path).exists()] == []
    for module in tiers.SLOW_HARNESSES:
        path = module.replace("tocsin_node", "node.tocsin_node").replace(".", "/")
        assert (tiers.TESTS.parent / f"{path}.py").exists(), module
