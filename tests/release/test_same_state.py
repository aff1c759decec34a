"""Under the released schema, random logs give the released results and snapshot bytes.

`TOCSIN_HISTORIES` multiplies the number of logs. A failure usually means that a changed rule does
not wait for the new schema.
"""

import os
from pathlib import Path

import msgspec
import pytest

from tests.properties import test_groups
from tests.release import replay
from tests.support import histories
from tests.support.log import single_commands
from tests.support.released import (
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_8,
    V0_9,
    V0_10,
    each_release,
    extract,
    python,
)
from tocsin_node.core import command

HISTORIES = int(os.environ.get("TOCSIN_HISTORIES", "1"))
WRITERS = {
    V0_3: "mixed_history.py",
    V0_4: "repair_history.py",
    V0_5: "timer_history.py",
    V0_6: "turn_history.py",
    V0_7: "team_history.py",
    V0_8: "listing_history.py",
    V0_9: "undone_history.py",
    V0_10: "fuzzed_history.py",
}
*OLDER, NEWEST = WRITERS
FIRST_SEEDS = range(0, 16 * HISTORIES, 4)


def assert_same(released, path):
    logs = msgspec.msgpack.decode(path.read_bytes())
    expected = python(released, replay.__file__, path).splitlines()
    commands = []
    for old, new in zip(expected, replay.digests(logs), strict=True):
        if new.startswith("log "):
            _, number, _, index = new.partition(":")[0].split()
            (commands,) = [each[2] for each in logs[int(number)] if each[0] == int(index)]
        assert new == old, [each for payload in commands for each in single_commands(payload)]


def assert_same_histories(first_seed, release, released, folder):
    path, writer = folder / "logs", Path(__file__).with_name(WRITERS[release])
    variables = released
    if writer.name == "fuzzed_history.py":
        extract(folder, release.commit, folders=("tests/*.py",))
        variables = released | {"PYTHONPATH": f"{released['PYTHONPATH']}{os.pathsep}{folder}"}
    python(variables, writer, path, *map(str, range(first_seed, first_seed + 4)))
    assert_same(released, path)


@each_release
@pytest.mark.parametrize("seed", range(2 * HISTORIES))
def test_every_entry_applies_as_in_the_release(seed, release, released, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(command, "SCHEMA", release.schema)
        logs = [histories.play(seed).log, test_groups.play(seed).log]
    path = tmp_path / "logs"
    path.write_bytes(msgspec.msgpack.encode(logs))
    assert_same(released, path)


@pytest.mark.parametrize("release", [NEWEST], ids=str)
@pytest.mark.parametrize("first_seed", FIRST_SEEDS)
def test_combined_features_apply_as_in_the_newest_release(first_seed, release, released, tmp_path):
    assert_same_histories(first_seed, release, released, tmp_path)


@pytest.mark.parametrize("release", OLDER, ids=str)
@pytest.mark.parametrize("first_seed", FIRST_SEEDS)
def test_combined_features_apply_as_in_an_older_release(first_seed, release, released, tmp_path):
    assert_same_histories(first_seed, release, released, tmp_path)
