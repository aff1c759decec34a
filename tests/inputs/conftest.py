import shlex

import pytest
from click.testing import CliRunner

from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster


@pytest.fixture
def cluster():
    with Cluster.embedded() as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.sync_client() as client:
        yield client


@pytest.fixture
def run(cluster, tmp_path, monkeypatch):
    """Writes files, runs a command beside them and checks its exit code."""
    monkeypatch.chdir(tmp_path)

    def run(command, files=None, code=0):
        for name, content in (files or {}).items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content.encode() if isinstance(content, str) else content)
        settings = Settings(open_client=lambda _: cluster.sync_client())
        result = CliRunner().invoke(cli, shlex.split(command), obj=settings)
        assert result.exit_code == code, result.output
        return result

    return run
