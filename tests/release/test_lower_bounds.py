"""`make check-oldest` installs exactly the lowest versions that the package allows."""

import tomllib

from packaging.requirements import Requirement
from packaging.version import Version

from tests.support.released import ROOT


def versions(lines, operator):
    return {
        each.name.lower(): [Version(s.version) for s in each.specifier if s.operator == operator]
        for each in map(Requirement, lines)
    }


def test_the_oldest_lock_pins_every_client_dependency_at_its_lower_bound():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = (ROOT / "proto/oldest.lock").read_text().splitlines()
    locked = versions((line for line in lines if not line.startswith("#")), "==")
    bounds = versions(project["dependencies"], ">=")
    assert {name: locked.get(name) for name in bounds} == bounds


def test_the_oldest_node_lock_pins_the_node_extra_at_its_lower_bounds():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    text = "".join((ROOT / f"proto/{name}.lock").read_text() for name in ("oldest", "oldest-node"))
    locked = versions((line for line in text.splitlines() if not line.startswith("#")), "==")
    bounds = versions(
        (line.replace("==", ">=") for line in project["optional-dependencies"]["node"]), ">="
    )
    assert {name: locked.get(name) for name in bounds} == bounds


def test_the_oldest_django_lock_pins_its_extra_at_the_lower_bound():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = (ROOT / "proto/oldest-django.lock").read_text().splitlines()
    locked = versions((line for line in lines if not line.startswith("#")), "==")
    bounds = versions(project["optional-dependencies"]["django"], ">=")
    assert {name: locked.get(name) for name in bounds} == bounds


def test_the_client_allows_the_dateutil_that_botocore_and_celery_install():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    allowed = {each.name: each.specifier for each in map(Requirement, project["dependencies"])}
    assert "2.9.0.post0" in allowed["python-dateutil"]


def test_a_reinstall_keeps_a_newer_tzdata():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = sum(project["optional-dependencies"].values(), project["dependencies"])
    allowed = [each.specifier for each in map(Requirement, lines) if each.name == "tzdata"]
    assert allowed
    assert all("2099.1" in specifier for specifier in allowed)
