"""A sync that takes an application out of a namespace, as a staging copy with its name does."""

import sys
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tocsin import Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster


@pytest.fixture
def client():
    with Cluster.embedded() as cluster, cluster.sync_client() as client:
        shop("production").sync(client)
        yield client


def work(): ...


def shop(namespace, app="shop", jobs=("digest", "receipt")):
    worker = Worker(app=app, namespace=namespace)
    for name in jobs:
        worker.job(name)(work)
    return worker


def emptied(report):
    return [each for each in report.warnings if "app=" in each]


def active(client):
    return [job.name for job in client.list_jobs() if not job.paused]


@pytest.mark.parametrize("dry_run", [True, False])
def test_a_sync_warns_that_it_empties_a_namespace(client, dry_run):
    report = shop("staging").sync(client, dry_run=dry_run)
    (warning,) = emptied(report)
    verb = "would remove" if dry_run else "removes"
    assert f"{verb} every job of shop in the namespace production" in warning
    assert "To undo" in warning
    assert report.deleted == ("production/digest", "production/receipt")
    assert report.renames == ()  # their advice would store staging's code under production's names


def test_following_the_warning_restores_deleted_and_paused_jobs(client):
    client.trigger("production/receipt")
    report = shop("staging").sync(client)
    assert (len(emptied(report)), report.paused) == (1, {"production/receipt": 1})
    shop("production").sync(client)
    assert not emptied(shop("staging", app="shop-staging").sync(client))
    assert active(client) == [
        f"{namespace}/{job}"
        for namespace in ("production", "staging")
        for job in ("digest", "receipt")
    ]


def test_each_emptied_namespace_is_named_although_another_stays(client):
    shop("production", jobs=("digest", "eu/vat", "shared/purge")).sync(client)
    first, second = emptied(shop("staging", jobs=("digest", "shared/purge")).sync(client))
    assert "namespace eu" in first
    assert "namespace production" in second


def test_there_is_no_warning_if_the_namespace_keeps_its_jobs(client):
    assert not emptied(shop("production", jobs=["other"]).sync(client))
    assert not emptied(shop("staging").sync(client, prune=False))
    client.pause_job("production/other", hold=False)
    assert not emptied(shop("staging").sync(client))


@pytest.mark.parametrize("output", ["table", "json", "yaml", "name"])
def test_every_output_format_has_the_warning(client, monkeypatch, output):
    monkeypatch.setitem(sys.modules, "staged", SimpleNamespace(worker=shop("staging")))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(Settings, "client", lambda self: client)
    result = CliRunner().invoke(cli, ["job", "sync", "staged:worker", "-o", output])
    assert result.exit_code == 0, result.output
    assert "app=" in (result.stderr if output == "name" else result.stdout)
