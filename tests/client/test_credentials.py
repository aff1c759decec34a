"""Reading, choosing and reloading credential files. No address is contacted."""

import base64
import json
import traceback
from dataclasses import replace

import pytest

from tests.support.api import config_text
from tocsin import ConfigError
from tocsin._transport import credentials
from tocsin._transport.channel import resolve
from tocsin.cli._options import Settings
from tocsin_node.security import provision


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("TOCSIN_ENDPOINTS", raising=False)
    monkeypatch.delenv("TOCSIN_CREDENTIALS", raising=False)
    provision.init(tmp_path / "prod", ["n1=a.example"])
    return tmp_path / "prod/admin.cred"


def test_the_file_is_private_and_not_overwritten(path):
    found = credentials.read(path)
    assert path.stat().st_mode & 0o777 == 0o600
    assert found.token not in repr(found)
    with pytest.raises(ConfigError, match="File exists"):
        credentials.write(path, replace(found, token=credentials.new_token()))
    assert credentials.read(path) == found


def test_precedence_of_endpoints_and_credentials(path, tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").write_text(config_text(1))
    with pytest.raises(ConfigError, match="requires credentials"):
        resolve("prod/n1/cluster.yaml")
    monkeypatch.setenv("TOCSIN_CREDENTIALS", str(path))
    assert resolve(None) == {"n1": "a.example:7102"}
    assert resolve("prod/n1/cluster.yaml").credentials.path == path
    assert resolve("cluster.yaml").credentials is None
    one_node = Settings(config=tmp_path / "cluster.yaml").at("127.0.0.1:1")
    assert resolve(one_node.target, one_node.credentials).credentials is None
    with pytest.raises(ConfigError, match="is for cluster prod"):
        resolve("cluster.yaml", path)
    monkeypatch.setenv("TOCSIN_ENDPOINTS", "lb.example:1")
    nodes = resolve(None)
    assert (list(nodes), nodes.cluster_id, nodes.credentials.path) == (
        ["lb.example:1"],
        "prod",
        path,
    )


@pytest.mark.parametrize("key", ["version", "cluster_id", "endpoints", "token", "ca", "web"])
def test_errors_name_the_key_and_never_quote_the_file(path, key):
    document = json.loads(path.read_text())
    for value in (None, "", 7, [[]], {"a": 1}, document["token"] + "\n", "é"):
        path.write_text(json.dumps(document | {key: value}))
        with pytest.raises(ConfigError, match=f"cred: .*{key}") as caught:
            credentials.read(path)
        assert document["token"] not in "".join(traceback.format_exception(caught.value))


def test_a_token_given_in_place_of_the_path_is_not_echoed(path):
    token = credentials.read(path).token
    content = path.read_bytes()
    encoded = (
        base64.b64encode(content),
        base64.encodebytes(content),
        base64.b64encode(token.encode()),
    )
    for given in (token, content.decode(), content.hex(), *map(bytes.decode, encoded)):
        with pytest.raises(ConfigError, match="not its content") as caught:
            resolve(None, given)
        printed = "".join(traceback.format_exception(caught.value))
        assert token not in printed
        assert given[10:40] not in printed


def test_an_invalid_update_is_logged_once_and_a_valid_one_applies(path, monkeypatch, caplog):
    monkeypatch.setattr(credentials, "POLL_S", 0)
    file = credentials.CredentialFile(path)
    old = file.current()
    for text in ("{", credentials.dumps(replace(old, cluster_id="other"))):
        caplog.clear()
        path.write_text(text)
        assert file.current() == file.current() == old
        assert len(caplog.records) == 1
    new = replace(old, token=credentials.new_token())
    credentials.write(path, new, replace=True)
    assert file.current() == new
