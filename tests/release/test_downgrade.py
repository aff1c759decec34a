"""The released storage code runs on a current folder, and leaves it usable."""

import pytest

from tests.support.released import python
from tocsin_node.raft.storage.datadir import DataDir, Incarnation
from tocsin_node.raft.storage.journal import Journal
from tocsin_node.raft.storage.records import Base

RELEASED_WRITER = """
import sys
from pathlib import Path
from tocsin_node.raft.datadir import DataDir, Incarnation
from tocsin_node.raft.journal import Journal

folder = DataDir.claim(Path(sys.argv[1]), cluster_id="c", node_id="n1")
folder.remember_peer("n2", Incarnation("f", 2, "s"))
journal = Journal.open(folder.journal_path, segment_bytes=500)
journal.deleteEntriesFrom(1)
journal.setCurrentTerm(2, "n2")
for index in range(2, int(sys.argv[2]) + 1):
    journal.add(b"released", index, 2)
    journal.sync()
for path in journal.compact(index - 1):
    path.unlink()
"""


def test_the_released_code_refuses_identity_format_2_and_changes_nothing(tmp_path, released):
    folder = DataDir.claim(tmp_path, cluster_id="c", node_id="n1")
    folder.forbid_downgrade()
    folder.release()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(AssertionError, match="belongs to another format"):
        python(released, "-c", RELEASED_WRITER, tmp_path, "3")
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.parametrize("last", [3, 60])
def test_a_folder_opens_after_a_downgrade_and_an_upgrade(tmp_path, released, last):
    folder = DataDir.claim(tmp_path, cluster_id="c", node_id="n1")
    folder.remember_peer("n2", Incarnation("f", 1, "s"))
    journal = Journal.open(folder.journal_path, segment_bytes=500)
    journal.add(b"current", 2, 1)
    journal.sync()
    journal.close()
    folder.release()

    python(released, "-c", RELEASED_WRITER, tmp_path, str(last))

    folder = DataDir.claim(tmp_path, cluster_id="c", node_id="n1")
    journal = Journal.open(folder.journal_path, segment_bytes=500, snapshot=Base(last - 1, 2))
    journal.close()
    folder.release()
    assert (folder.incarnation.starts, folder.peer("n2").starts) == (3, 2)
    assert (journal[-1], journal.getVotedForNodeId()) == ((b"released", last, 2), "n2")
