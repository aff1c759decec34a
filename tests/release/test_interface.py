"""Programs, scripts and dashboards written for the previous release keep working.

Cluster files are stored data, so those of every release do.
"""

import json
from pathlib import Path

import click
import pytest

from tests.release.interface import (
    breaks,
    cli_interface,
    config_interface,
    describe,
    http_interface,
    python_interface,
)
from tests.release.single_node import metrics_after_use
from tests.release.withdrawn import WITHDRAWN, without_withdrawn
from tests.support.released import each_release


def recorded(release, part):
    return json.loads((release.data / "interface.json").read_text())[part]


def assert_compatible(release, part, current):
    found = breaks(without_withdrawn(recorded(release, part)), current)
    assert not found, "\n".join(found)


def test_python_names_and_signatures_are_compatible(release):
    names = [name for name in recorded(release, "python") if "." not in name.partition(":")[2]]
    assert_compatible(release, "python", python_interface(names))


def test_commands_and_flags_are_compatible(release):
    assert_compatible(release, "cli", cli_interface())


@pytest.mark.parametrize("name", sorted(WITHDRAWN))
def test_the_changelog_has_a_step_for_each_withdrawn_name(name):
    changelog = (Path(__file__).parents[2] / "CHANGELOG.md").read_text()
    steps = changelog.partition("### Before you upgrade")[2].partition("\n### ")[0]
    assert name in steps


def test_http_routes_are_compatible(release):
    assert_compatible(release, "http", http_interface())


@each_release
def test_config_keys_keep_their_meaning_and_defaults(release):
    assert_compatible(release, "config", config_interface(release.data / "cluster.yaml"))


@each_release
def test_the_cluster_file_sets_every_released_key(release):
    assert [
        key
        for key, each in recorded(release, "config").items()
        if each["value"] == each.get("default")
    ] == []


def test_a_released_program_runs_and_metrics_keep_their_names_types_and_labels(release, tmp_path):
    assert_compatible(release, "metrics", metrics_after_use(tmp_path, {}))


@pytest.mark.tocsin_cluster(nodes=1, now="2026-11-29T06:59:58Z", patience=30)
def test_the_pytest_plugin_provides_its_fixture_and_marker(tocsin_cluster):
    assert tocsin_cluster.now.isoformat() == "2026-11-29T06:59:58+00:00"


@pytest.mark.parametrize(
    ("changed", "compatible"),
    [
        (lambda a, b=1, d=0, *, c=2, e=0: None, True),
        (lambda a=0, b=1, c=2, **more: None, True),
        (lambda a, b=1: None, False),
        (lambda x, b=1, *, c=2: None, False),
        (lambda a, d=0, b=1, *, c=2: None, False),
        (lambda a, *, b=1, c=2: None, False),
        (lambda a, /, b=1, *, c=2: None, False),
        (lambda a, b, *, c=2: None, False),
        (lambda a, b=5, *, c=2: None, False),
        (lambda a, b=1, *, c=2, d: None, False),
        ("not callable", False),
    ],
)
def test_the_check_detects_an_incompatible_signature(changed, compatible):
    old = describe(lambda a, b=1, *, c=2: None)
    assert (not breaks({"f": old}, {"f": describe(changed)})) == compatible


def test_the_check_detects_an_incompatible_option():
    def command(*names, **options):
        return cli_interface(click.Command("c", params=[click.Option(names, **options)]))

    old = command("-n", "--name")
    assert not breaks(old, command("-n", "--name", "--id", multiple=True))
    assert breaks(old, command("--name")) == ["tocsin -n is gone"]
    assert breaks(old, command("-n", "--name", required=True))
    assert breaks(old, command("-n", "--name", is_flag=True))
