"""The checksums of identity.json and peers.json."""

import json

import pytest

from tocsin_node.raft.errors import WrongDataDir
from tocsin_node.raft.storage.datadir import IDENTITY_NAME, PEERS_NAME, DataDir, Incarnation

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
