"""A module that the application imports lazily still declares its jobs and handlers."""

import importlib
import sys

import pytest

from tocsin import SyncError
from tocsin.testing import Cluster

WORKER = "from tocsin import Worker\nworker = Worker(app='shop')\n"
JOBS = """
from store.worker import worker
{statement}
lazy import only_for_type_checkers
lazy from store.worker import OnlyForTypeCheckers
lazy from tabnanny import NannyNag

@worker.job
def check(): ...
"""
ONLY_IMPORTS = "from store.worker import worker\n{statement}"
BILLING = """
from store.worker import worker
lazy import store.refunds

@worker.job
def bill():
    return "billed"
"""
REFUNDS = "from store.worker import worker\n@worker.job\ndef refund(): ...\n"
ALL = {"default/bill", "default/check", "default/refund"}


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Returns a function that imports the application afresh, from the given folder."""

    def forget():
        for name in [*sys.modules, *sys.lazy_modules]:
            if name.partition(".")[0] in ("store", "billing", "library"):
                sys.modules.pop(name, None)
                sys.lazy_modules.discard(name)

    def load(statement, *, folder="app", billing=BILLING, jobs=JOBS):
        files = {"store/__init__.py": "", "store/worker.py": WORKER, "store/refunds.py": REFUNDS}
        files["store/jobs.py"] = jobs.format(statement=statement)
        files["store/billing.py" if "store" in statement else "billing.py"] = billing
        for name, text in files.items():
            (tmp_path / folder / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / folder / name).write_text(text)
        forget()
        monkeypatch.syspath_prepend(tmp_path / folder)
        return importlib.import_module("store.jobs").worker

    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.delitem(sys.modules, "tabnanny", raising=False)
    yield load
    forget()


@pytest.fixture
def cluster():
    with Cluster.embedded() as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("statement", "folder"),
    [
        ("lazy import billing", "app"),
        ("lazy from billing import bill", "app"),
        ("lazy from store import billing", "app"),
        ("lazy from store.billing import bill", "site-packages"),
        ("lazy import billing", "site-packages"),
    ],
)
def test_a_sync_stores_their_jobs(load, cluster, statement, folder):
    report = load(statement, folder=folder).sync(cluster.sync_client())
    assert (set(report.created), report.warnings) == (ALL, ())
    assert "tabnanny" not in sys.modules, "the standard library stays lazy"


def test_a_sync_loads_an_installed_package_that_has_declared_nothing_yet(load, cluster):
    worker = load("lazy import store.billing", folder="site-packages", jobs=ONLY_IMPORTS)
    assert set(worker.sync(cluster.sync_client()).created) == ALL - {"default/check"}


def test_a_librarys_broken_optional_module_is_ignored(load, cluster, tmp_path):
    library = tmp_path / "site-packages/library"
    library.mkdir(parents=True)
    (library / "__init__.py").write_text("lazy import library.window")
    (library / "window.py").write_text("import no_such_toolkit")
    worker = load("import library\nlazy import billing", folder="site-packages")
    assert worker.sync(cluster.sync_client()).warnings == ()


def test_a_module_that_fails_after_declaring_a_job_shows_its_error(load, cluster):
    worker = load("lazy import billing", billing=BILLING + "import no_such_library")
    with pytest.raises(SyncError, match="No module named 'no_such_library'"):
        worker.sync(cluster.sync_client())


@pytest.mark.parametrize("broken", ["import no_such_library", "raise SystemExit", "def ("])
@pytest.mark.parametrize("folder", ["app", "site-packages"])
def test_a_sync_removes_nothing_if_one_cannot_be_imported(load, cluster, broken, folder):
    client = cluster.sync_client()
    load("lazy import billing", folder=folder).sync(client)
    report = load("lazy import billing", folder=folder, billing=broken).sync(client)
    assert "importing billing failed" in str(report)
    assert {job.name for job in client.list_jobs("default")} == ALL


async def test_a_worker_serves_their_handlers(load):
    async with Cluster.embedded() as cluster:
        load("lazy import billing").sync(cluster.sync_client())
        await cluster.serve(load("lazy import billing"))
        run = await (await cluster.client.trigger("bill")).wait(check=True)
    assert run.result_json == "billed"
