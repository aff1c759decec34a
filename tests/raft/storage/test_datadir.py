"""The checksums of identity.json and peers.json, and folders that fail to be read."""

import errno
import itertools
import json
import os
from pathlib import Path

import pytest

from tocsin_node.raft.errors import WrongDataDir
from tocsin_node.raft.storage.datadir import (
    IDENTITY_NAME,
    JOURNAL_NAME,
    PEERS_NAME,
    DataDir,
    Incarnation,
)
from tocsin_node.raft.storage.records import segment_name

PEER = Incarnation("folder", 3, "start")


def claim(path):
    folder = DataDir.claim(path, cluster_id="c", node_id="n1")
    folder.release()
    return folder


@pytest.mark.parametrize("name", [IDENTITY_NAME, PEERS_NAME])
def test_every_flipped_bit_of_the_content_is_refused(tmp_path, name):
    claim(tmp_path).remember_peer("n2", PEER)
    whole = (tmp_path / name).read_bytes()
    for bit in range(8 * whole.index(b"\n")):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        (tmp_path / name).write_bytes(damaged)
        with pytest.raises(WrongDataDir, match=f"{name}.*tocsin node --node n1 --rejoin"):
            claim(tmp_path)


def test_a_release_without_checksums_can_read_and_rewrite_the_identity(tmp_path):
    claim(tmp_path)
    file = tmp_path / IDENTITY_NAME
    file.write_text(json.dumps(json.loads(file.read_bytes()) | {"starts": 7}) + "\n")
    assert claim(tmp_path).incarnation.starts == 8


def test_rejoin_keeps_a_journal_whose_folder_fails_to_be_listed(tmp_path, monkeypatch):
    claim(tmp_path)
    (journal := tmp_path / JOURNAL_NAME).mkdir()
    (segment := journal / segment_name(2)).write_bytes(b"entries")
    listings, scandir = itertools.count(), os.scandir

    def fail_once(path):
        if Path(path) == journal and next(listings) == 0:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", fail_once)
    with pytest.raises(WrongDataDir):
        DataDir.claim(tmp_path, cluster_id="c", node_id="n1", rejoin=True)
    assert segment.exists()
