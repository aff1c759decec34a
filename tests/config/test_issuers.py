"""The issuers of a cluster file."""

from pathlib import Path

import pytest
import yaml

from tests.support.api import config
from tocsin_node.config import ConfigError, parse

CORP = {"name": "corp", "url": "https://id.example", "audience": "tocsin", "private": True}


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    text = config(tmp_path_factory.mktemp("issuers"), secured=True).path.read_text()
    return lambda *issuers: parse(
        text + yaml.safe_dump({"issuers": list(issuers)}), path=Path("cluster.yaml"), env={}
    )


def test_an_issuer_reads_back(read):
    found = read(CORP | {"private": False, "require": {"org": 7}, "session": "1h"}).issuers[0]
    assert (found.require, found.session_ms) == ({"org": "7"}, 3_600_000)
    assert read(found.as_file()).issuers == (found,)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"private": False}, "sign for everybody"),
        ({"private": False, "require": {}}, "claims with their values"),
        ({"algorithms": ["HS256"]}, "RS256"),
        ({"algorithms": ["none"]}, "RS256"),
        ({"url": "http://id.example"}, "https://"),
        ({"url": "https://user@id.example"}, "https://"),
        ({"session": "13h"}, "12h"),
        ({"scopes": ["email"]}, "openid"),
        ({"audiance": "x"}, "did you mean audience"),
        ({"name": "second"}, "an earlier issuer"),
    ],
)
def test_unsafe_issuers_are_rejected(read, change, why):
    with pytest.raises(ConfigError, match=why):
        read(CORP, CORP | change)
