"""`auth: local`: the sample cluster serves the user who started it, and nobody else."""

import http.client
import json
import re
import subprocess
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import sample_cluster
from tests.support.sample_cluster import TOCSIN, as_stranger, copy_with_free_ports, running_up
from tocsin import Client, ConfigError, NotAllowed
from tocsin._transport import credentials
from tocsin._transport.channel import resolve
from tocsin_node import config
from tocsin_node.security import local_auth

pytestmark = pytest.mark.slow

CREDENTIAL = ".tocsin-local/admin.cred"


class Sample:
    def __init__(self, folder, moved, output):
        self.folder = folder
        self.api = moved["127.0.0.1:7102"]
        self.web = moved["127.0.0.1:7104"]
        self.output = output

    def tocsin(self, *words):
        env = sample_cluster.environment()
        return subprocess.check_output([*TOCSIN, *words], cwd=self.folder, env=env, text=True)

    def post(self, method, body, token=""):
        headers = {"Content-Type": "application/json"}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        connection = http.client.HTTPConnection(self.web, timeout=60)
        try:
            connection.request("POST", f"/v1/{method}", json.dumps(body), headers)
            return connection.getresponse().status
        finally:
            connection.close()


@pytest.fixture(scope="module")
def sample():
    """It runs in a folder that every user can read, as a clone usually is."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        moved = copy_with_free_ports(folder)
        with running_up(folder) as output:
            yield Sample(folder, moved, output)


def test_commands_in_its_folder_need_no_setup_for_any_queue(sample):
    sample.tocsin("job", "create", "team/own", "--queue", "any", "--command", "true")
    with Client(sample.folder / "cluster.yaml") as client:
        assert client.get_job("team/own").queue == "any"
    assert re.search(r"dashboard: http://127\.0\.0\.1:\d+/login#\S", sample.output)


def test_a_caller_without_the_credential_stores_nothing(sample):
    create = "job", "create", "visit", "--command", "true", "--timeout", "3s"
    assert as_stranger(*create, "-e", sample.api).returncode != 0
    assert sample.post("JobService/CreateJob", {"job": "visit", "command": "true"}) == 401
    assert "visit" not in sample.tocsin("job", "list", "-o", "name")


def test_a_wrong_token_is_refused(sample, tmp_path):
    own = credentials.read(sample.folder / CREDENTIAL)
    credentials.write(tmp_path / "wrong.cred", replace(own, token=credentials.new_token()))
    with Client(credentials=tmp_path / "wrong.cred") as client, pytest.raises(NotAllowed):
        list(client.list_jobs())
    assert sample.post("JobService/ListJobs", {}, own.token) == 200


@pytest.mark.skipif(not sample_cluster.can_change_user(), reason="needs root")
@pytest.mark.parametrize(
    ("options", "message"),
    [([], "of the user who started it"), (["--credentials", CREDENTIAL], "Permission denied")],
)
def test_another_user_in_its_folder_is_refused(sample, options, message):
    done = as_stranger("job", "create", "visit", "--command", "true", *options, cwd=sample.folder)
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr


@pytest.fixture
def file(tmp_path):
    copy_with_free_ports(tmp_path)
    return tmp_path / "cluster.yaml"


def prepared(file):
    local_auth.prepare(config.load(file, {}), "n1")
    return credentials.read(file.parent / CREDENTIAL)


def test_a_client_before_the_first_start_is_sent_to_up(file):
    with pytest.raises(ConfigError, match="tocsin up"):
        resolve(file)


def test_a_credential_of_another_cluster_in_the_environment_is_ignored(file, monkeypatch):
    prepared(file)
    monkeypatch.setenv("TOCSIN_CREDENTIALS", "prod.cred")
    assert resolve(file).credentials.path == file.parent / CREDENTIAL


def test_a_later_start_keeps_the_token_and_follows_the_file(file):
    first = prepared(file)
    moved = copy_with_free_ports(file.parent)
    second = prepared(file)
    assert (second.token, second.ca) == (first.token, first.ca)
    assert second.endpoints["n1"] == moved["127.0.0.1:7102"]
    assert (file.parent / CREDENTIAL).parent.stat().st_mode & 0o777 == 0o700


def test_a_start_replaces_what_was_deleted(file):
    first = prepared(file)
    (file.parent / CREDENTIAL).unlink()
    second = prepared(file)
    assert (second.token != first.token, second.ca) == (True, first.ca)
    (file.parent / ".tocsin-local/n3.crt").unlink()
    assert prepared(file).ca != first.ca


def test_a_damaged_credential_stops_the_start(file):
    prepared(file)
    (file.parent / CREDENTIAL).write_text("{")
    with pytest.raises(local_auth.FolderUnusable, match=r"delete .*tocsin-local"):
        prepared(file)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('api: "127.0.0.1', 'api: "192.0.2.1', "nodes.0..api"),
        ("# certs: ./certs", "certs: ./certs", "raft.certs"),
        ("auth: local", "auth: locl", "auth"),
    ],
)
def test_it_is_only_for_loopback_and_its_own_certificates(file, old, new, message):
    with pytest.raises(config.ConfigError, match=message):
        config.parse(file.read_text().replace(old, new, 1), path=file, env={})
