"""Procedures that the operations pages describe in prose, on a single loopback node."""

from tests.docs.reader import run
from tests.support.cluster import PATIENCE_S, running
from tocsin import Client
from tocsin_node.security import certs
from tocsin_node.verify.scratch import Scratch


def test_certificates_are_renewed_and_rotated_in_place(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with running(tmp_path, 1), Client("cluster.yaml", timeout=PATIENCE_S) as client:
        client.cluster_status()
        old = client.node_diagnostics("n1")
        run("tocsin certs renew data/certs")
        for step in ("check", "trust", "reissue", "finish", "check"):
            run(f"tocsin certs rotate data/certs {step} -c cluster.yaml")
        new = client.node_diagnostics("n1")
    assert not certs.is_issued_by(old.certificate.encode(), new.ca_bundle.encode())


def test_jobs_move_to_a_new_cluster_with_a_higher_log(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with running(tmp_path / "old", 1), Client("old/cluster.yaml") as client:
        run("tocsin -c old/cluster.yaml job create moved --every 1h --command true")
        exported = run("tocsin -c old/cluster.yaml job export --full")
        first_index = client.cluster_status().commit_index + 1_000_000
    (tmp_path / "jobs.yaml").write_text(exported)
    new = Scratch(tmp_path / "new", ["n1"], f"raft: {{first_index: {first_index}}}\n")
    try:
        new.start_node("n1")
        run("tocsin -c new/cluster.yaml job apply -f jobs.yaml")
        assert run("tocsin -c new/cluster.yaml job export --full") == exported
        with Client("new/cluster.yaml") as client:
            assert client.cluster_status().commit_index > first_index
    finally:
        new.stop()
