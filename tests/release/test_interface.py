"""Programs, scripts, dashboards and cluster files written for release 0.1.0 keep working."""

import json

import click
import pytest

from tests.release.interface import (
    breaks,
    cli_interface,
    config_interface,
    describe,
    python_interface,
)
from tests.release.single_node import metrics_after_use
from tests.support.released import DATA

RELEASED = json.loads((DATA / "interface.json").read_text())


def assert_compatible(part, current):
    found = breaks(RELEASED[part], current)
    assert not found, "\n".join(found)


def test_python_names_and_signatures_are_compatible():
    names = [name for name in RELEASED["python"] if "." not in name.partition(":")[2]]
    assert_compatible("python", python_interface(names))


def test_commands_and_flags_are_compatible():
    assert_compatible("cli", cli_interface())


def test_config_keys_keep_their_meaning_and_defaults():
    assert_compatible("config", config_interface(DATA / "cluster.yaml"))


def test_the_cluster_file_sets_every_released_key():
    assert [
        key for key, each in RELEASED["config"].items() if each["value"] == each.get("default")
    ] == []


def test_a_released_program_runs_and_metrics_keep_their_names_types_and_labels(tmp_path):
    assert_compatible("metrics", metrics_after_use(tmp_path, {}))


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
