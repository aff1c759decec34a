"""What `make dist` packs. tests/kubernetes/test_dist.py installs the results."""

import json
import shutil
import tomllib

from tests.support.project import ROOT, archived, files


def test_the_source_archive_has_every_file_of_the_project():
    assert set(files()) - set(archived(ROOT)) == set(), "list these in pyproject.toml"


def test_the_source_archive_has_nothing_of_a_cluster_that_was_made_in_the_checkout(tmp_path):
    own = [".gitignore", "LICENSE", "README.md", "pyproject.toml"]
    for name in own:
        shutil.copy(ROOT / name, tmp_path)
    for name in (
        "prod/ca.key",
        "values.yaml",
        "deploy/.env",
        "deploy/compose.override.yaml",
        "deploy/prod/worker/secrets/password",
        "deploy/kubernetes/prod/ca.key",
        "deploy/prometheus/prometheus.token",
        "examples/team.cred",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert archived(tmp_path) == own


def test_the_npm_package_has_the_projects_version_and_the_tested_dependencies():
    folder = ROOT / "client/javascript"
    package = json.loads((folder / "package.json").read_text())
    locked = json.loads((folder / "package-lock.json").read_text())["packages"][""]
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert package["version"] == locked["version"] == project["version"]
    assert package["dependencies"] == locked["dependencies"]


def test_the_chart_has_its_own_copy_of_the_alert_rules():
    for name in "alerts.yml", "paging.yml":
        copy, rules = ROOT / "deploy/helm/tocsin/files" / name, ROOT / "deploy/prometheus" / name
        assert not copy.is_symlink()
        assert copy.read_text() == rules.read_text(), f"run: cp {rules} {copy}"
