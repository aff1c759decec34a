"""The commands that `cluster init --from` prints move all of a node's data."""

import subprocess
from pathlib import Path

from click.testing import CliRunner

from tests.docs.pages import ROOT
from tocsin_node.cli.cluster_init import init
from tocsin_node.raft.storage.datadir import IDENTITY_NAME


def test_the_archive_and_shards_move_with_their_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text((ROOT / "cluster.yaml").read_text())
    names = ["n1", "n1.archive", "n1.shard-1", "n2", "n2.archive", "n3"]
    for name in names:
        Path("data", name).mkdir(parents=True)
        Path("data", name, IDENTITY_NAME).touch()
    done = CliRunner().invoke(init, "prod --from cluster.yaml n1=a.test n2=b.test n3=c.test")
    assert done.exit_code == 0, done.output
    script = "\n".join(line for line in done.output.splitlines() if " && mv " in line)
    subprocess.run(["sh", "-ec", script], check=True)
    assert set(Path().glob("prod/*/data/*")) == {Path("prod", n[:2], "data", n) for n in names}
