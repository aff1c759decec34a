"""Addresses and `auth:` in the cluster file. Nothing here opens a socket."""

from pathlib import Path

import pytest
import yaml

from tests.docs.pages import block
from tocsin_node.config import ConfigError, parse

AUTH = f"auth: {{admins: ['sha256:{'0' * 64}']}}\n"
SECURED = f"raft: {{certs: certs}}\n{AUTH}"


def read(text):
    return parse(f"version: 1\ncluster_id: c\ndata_dir: d\n{text}", path=Path("/c.yaml"), env={})


def node(host, more=""):
    return f"nodes: [{{id: n1, raft: '{host}:1', api: '{host}:2', {more}}}]\n"


def test_the_listen_example_of_the_manual():
    config = read(block("operations/network.md", "listen:") + SECURED)
    assert [(each.listen_address("raft"), each.listen_address("api")) for each in config.nodes] == [
        ("[::]:7101", "[::]:7102"),
        ("10.0.0.2:7101", "10.0.0.2:7102"),
        ("[::]:7101", "0.0.0.0:7102"),
    ]
    assert config.hosts()["n3"] == ["2001:db8::3", "c.example"]
    assert parse(yaml.safe_dump(config.as_file()), path=config.path, env={}) == config


@pytest.mark.parametrize("host", ["127.0.0.2", "[::1]", "localhost"])
def test_a_loopback_address_listens_only_there(host):
    assert read(node(host) + SECURED).nodes[0].listen_address("api") == f"{host}:2"


@pytest.mark.parametrize("host", ["A.Example", "a.example.", "compose_n1", "192.0.2.1"])
def test_hosts_are_kept_unresolved(host):
    assert read(node(host) + SECURED).api_addresses() == {"n1": f"{host.lower()}:2"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (node("a.example"), "unless auth is enabled"),
        (node("localhost", "listen: 0.0.0.0"), "listen: .*unless auth is enabled"),
        (node("localhost", "listen: {api: '[::]:2'}"), "listen: .*unless auth is enabled"),
        (node("a.example") + AUTH, "raft.certs"),
        (node("a.example") + "auth:\n", "auth.admins"),
        (node("a.example") + "auth: false\n", "auth.admins"),
        (node("a.example") + "auth: {admins: [abc]}\n", "64 hex digits"),
        (node("[::]") + SECURED, "belongs under listen"),
        (node("a..example") + SECURED, "a host name"),
        (node("a" * 64) + SECURED, "a host name"),
        (node("a.example", "listen: {grpc: 'a:1'}") + SECURED, "any of raft, api, http"),
    ],
)
def test_unsafe_or_unusable_settings_are_refused(text, message):
    with pytest.raises(ConfigError, match=message):
        read(text)
