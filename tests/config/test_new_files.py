"""New cluster files keep a long history, and existing ones keep their values."""

import pytest

from tests.docs.pages import ROOT
from tests.support.api import config_text
from tocsin_node.config import load
from tocsin_node.security import provision


def history(config):
    return config.limits.runs_per_job, config.limits.finished_runs


def test_new_files_keep_a_thousand_runs_per_job(tmp_path):
    assert history(provision.init(tmp_path / "prod", ["n1=a.example"])) == (1_000, 250_000)
    assert history(provision.local_node(tmp_path / "cluster.yaml", "n1")) == (1_000, 250_000)


@pytest.mark.parametrize(("more", "kept"), [("", 20), ("limits: {runs_per_job: 7}\n", 7)])
def test_a_moved_cluster_keeps_its_limits(tmp_path, more, kept):
    source = tmp_path / "old.yaml"
    source.write_text(config_text(1, more=more))
    moved = provision.init(tmp_path / "prod", ["n1=a.example"], source=source)
    assert history(moved) == (kept, 1_000_000)
    assert not moved.archive.enabled
    assert not moved.metrics.jobs
    assert not moved.workers.proxy_standbys


def test_new_files_turn_standbys_through_load_balancers_on(tmp_path):
    assert provision.init(tmp_path / "prod", ["n1=a.example"]).workers.proxy_standbys
    assert provision.local_node(tmp_path / "cluster.yaml", "n1").workers.proxy_standbys
    assert load(ROOT / "cluster.yaml", env={}).workers.proxy_standbys


def test_new_files_turn_the_series_of_jobs_on(tmp_path):
    assert provision.init(tmp_path / "prod", ["n1=a.example"]).metrics.jobs
    assert provision.local_node(tmp_path / "cluster.yaml", "n1").metrics.jobs
    assert load(ROOT / "cluster.yaml", env={}).metrics.jobs


def test_new_files_turn_the_archive_on(tmp_path):
    assert provision.init(tmp_path / "prod", ["n1=a.example"]).archive.enabled
    assert provision.local_node(tmp_path / "cluster.yaml", "n1").archive.enabled
