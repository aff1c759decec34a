"""A sync that takes an application out of a namespace, as a staging copy with its name does."""

import sys
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tocsin import Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.errors import SyncError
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


def active(client):
    return [job.name for job in client.list_jobs() if not job.paused]


@pytest.mark.parametrize("options", [{}, {"dry_run": True}, {"force": True}])
def test_a_sync_that_would_empty_a_namespace_is_refused(client, options):
    with pytest.raises(SyncError, match=r'namespace production.*app="shop-staging".*--allow-empty'):
        shop("staging").sync(client, **options)
    assert active(client) == ["production/digest", "production/receipt"]


def test_the_advice_keeps_both_environments(client):
    shop("staging", app="shop-staging").sync(client)
    assert active(client) == [
        f"{namespace}/{job}"
        for namespace in ("production", "staging")
        for job in ("digest", "receipt")
    ]


def test_allow_empty_is_needed_only_once(client):
    client.trigger("production/receipt")
    report = shop("staging").sync(client, allow_empty=True)
    retired = {"production/digest": 0, "production/receipt": 1}
    assert (report.deleted, report.paused) == ((), retired)
    assert report.renames == ()  # their advice would store staging's code under production's names
    assert shop("staging").sync(client).paused == retired


def test_each_emptied_namespace_is_named_although_another_stays(client):
    shop("production", jobs=("digest", "eu/vat", "shared/purge")).sync(client)
    with pytest.raises(SyncError) as refused:
        shop("staging", jobs=("digest", "shared/purge")).sync(client)
    first, second = refused.value.refusals
    assert "namespace eu" in first
    assert "namespace production" in second


def test_a_sync_passes_if_the_namespace_keeps_its_jobs(client):
    shop("production", jobs=["other"]).sync(client)
    shop("staging").sync(client, prune=False)
    client.pause_job("production/other", hold=False)
    assert shop("staging").sync(client).kept == ("production/other",)


@pytest.mark.parametrize(("option", "code"), [("--force", 1), ("--allow-empty", 0)])
def test_only_its_own_option_lets_the_command_empty_a_namespace(client, monkeypatch, option, code):
    monkeypatch.setitem(sys.modules, "staged", SimpleNamespace(worker=shop("staging")))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(Settings, "client", lambda self: client)
    result = CliRunner().invoke(cli, ["job", "sync", "staged:worker", option])
    assert result.exit_code == code, result.output
    assert ("production/digest" in active(client)) == bool(code)
