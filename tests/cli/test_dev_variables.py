"""The warnings of `tocsin dev` about environment variables."""

import pytest

from tocsin_node.cli.dev import _warn_of_variables


@pytest.mark.parametrize(
    ("name", "value", "warns"),
    [
        ("TOCSIN_ENDPOINTS", "node.example:1", False),
        ("TOCSIN_ENDPOINTS", "node.example:2", True),
        ("TOCSIN_CREDENTIALS", "{folder}/.tocsin/admin.cred", False),
        ("TOCSIN_CREDENTIALS", "prod/admin.cred", True),
    ],
)
def test_only_another_cluster_gets_a_warning(tmp_path, monkeypatch, capsys, *, name, value, warns):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(name, value.format(folder=tmp_path))
    _warn_of_variables("node.example:1")
    assert (name in capsys.readouterr().err) == warns
