"""Files that are read in the middle of a copy, which first truncates them."""

import contextlib
from pathlib import Path

import pytest
from click.testing import CliRunner

from tocsin.cli import cli
from tocsin_node import config
from tocsin_node.security import certs
from tocsin_node.security.reloading import NodeCertificates, RootAdmins
from tocsin_node.web.serving import _BrowserCertificate

CERT, KEY, CLUSTER = (
    Path("prod/n1", name) for name in ("certs/n1.crt", "certs/n1.key", "cluster.yaml")
)
READERS = {
    "node": (CERT, lambda loaded: NodeCertificates(loaded, "n1")),
    "browser": (CERT, lambda loaded: _BrowserCertificate(CERT, KEY)),
    "admins": (CLUSTER, lambda loaded: RootAdmins(loaded, "n1")),
}


@pytest.fixture
def loaded(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(cli, ["cluster", "init", "prod", "n1=a.example"]).exit_code == 0
    return config.load(CLUSTER)


@contextlib.contextmanager
def being_copied(path):
    """The file is empty until its reader pauses."""
    content = path.read_bytes()
    path.write_bytes(b"")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("time.sleep", lambda seconds: path.write_bytes(content))
        yield
    assert path.read_bytes() == content


@pytest.mark.parametrize("kind", ["node", "browser"])
def test_a_process_starts_during_a_copy(loaded, kind):
    path, reader = READERS[kind]
    with being_copied(path):
        assert not list(reader(loaded).alarms())


@pytest.mark.parametrize("kind", READERS)
async def test_a_reload_during_a_copy_raises_no_alarm(loaded, kind):
    path, reader = READERS[kind]
    files = reader(loaded)
    with being_copied(path):
        await files.reload()
        assert not list(files.alarms())


def test_a_file_that_stays_empty_is_refused(loaded):
    CERT.write_bytes(b"")
    with pytest.raises(certs.CertificateError, match=r"n1\.crt"):
        NodeCertificates(loaded, "n1")
