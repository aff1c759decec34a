"""Under the released schema, random logs give the released results and snapshot bytes."""

import os

import msgspec
import pytest

from tests.properties import test_groups, test_histories
from tests.release import replay
from tests.support.released import each_release, python
from tocsin_node.core import command


@each_release
@pytest.mark.parametrize("seed", range(2 * int(os.environ.get("TOCSIN_HISTORIES", "1"))))
def test_every_entry_applies_as_in_the_release(seed, release, released, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(command, "SCHEMA", release.schema)
        logs = [test_histories.play(seed).log, test_groups.play(seed).log]
    path = tmp_path / "logs"
    path.write_bytes(msgspec.msgpack.encode(logs))
    expected = python(released, replay.__file__, path).splitlines()
    assert list(replay.digests(logs)) == expected
