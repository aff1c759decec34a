"""The queue map of the Kubernetes worker."""

from pathlib import Path

import pytest
import yaml

from tocsin.errors import ConfigError
from tocsin.workers.kubernetes_queues import (
    QUEUES_MAX,
    ROLE_RULES,
    Placement,
    parse_queue_map,
    queue_map_document,
    read_queue_map,
)
from tocsin_node.service.workers import _hello

TEXT = """\
queues:
  billing: {namespace: billing}  # café
  kubernetes.no_0123:
    namespace: no
    serviceAccount: 0123
"""
PLACEMENTS = {"billing": Placement("billing"), "kubernetes.no_0123": Placement("no", "0123")}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_a_file_is_read_in_any_usual_encoding(tmp_path, encoding):
    (tmp_path / "queues.yaml").write_text(TEXT, encoding, newline="\r\n")
    assert read_queue_map(tmp_path / "queues.yaml") == PLACEMENTS


def test_the_map_in_the_guide():
    guide = (Path(__file__).parents[2] / "docs/guide/kubernetes.md").read_text()
    (block,) = (each for each in guide.split("```") if each.startswith("yaml\nqueues:"))
    assert parse_queue_map(block.removeprefix("yaml"), "guide") == {
        "billing": Placement("billing", "reports"),
        "search": Placement("search", "default"),
    }


def test_a_written_map_reads_back():
    assert parse_queue_map(yaml.safe_dump(queue_map_document(PLACEMENTS)), "map") == PLACEMENTS


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "got nothing, expected a mapping with the key queues"),
        ("queues: {}", "queues: got 0 queues, expected 1 to 1,000 entries"),
        ("queues: [a]", "queues: got ['a'], expected 1 to 1,000 entries"),
        ("a: {namespace: a}", "a: unknown key; expected one of queues (line 1)"),
        ("queues: {a: b}", "queues.a: got 'b', expected a mapping with the key namespace"),
        ("queues: {a: {}}", "queues.a.namespace: got nothing, expected a Kubernetes namespace"),
        ("queues:\n  a.b: {namespace: ../c}", "got '../c', expected a Kubernetes namespace"),
        ("queues: {'*': {namespace: a}}", "got '*', expected a queue name"),
        ("queues: {a: {namespace: a, service_account: }}", "got nothing, expected a service acc"),
        ("queues: {a: {namespace: a, serviceAccountName: b}}", "write service_account"),
        ("queues:\n  a: {namespace: a}\n  a: {namespace: b}", "got the key again after line 2"),
    ],
)
def test_a_mistake_is_named(text, error):
    with pytest.raises(ConfigError) as raised:
        parse_queue_map(text, "map")
    assert error in str(raised.value)


def test_the_limits(tmp_path):
    def text(count):
        return "queues:\n" + "".join(f"  q{n}: {{namespace: n{n}}}\n" for n in range(count))

    assert len(parse_queue_map(text(QUEUES_MAX), "map")) == _hello.QUEUES_MAX
    with pytest.raises(ConfigError, match="got 1,001 queues"):
        parse_queue_map(text(QUEUES_MAX + 1), "map")
    (tmp_path / "large").write_text(text(1) + "#" * 2**20)
    with pytest.raises(ConfigError, match="the limit is 1 MiB"):
        read_queue_map(tmp_path / "large")


def test_the_rules_are_those_of_the_deployed_role():
    path = Path(__file__).parents[2] / "deploy/kubernetes-worker/namespace.yaml"
    (role,) = (item for item in yaml.safe_load_all(path.read_text()) if item["kind"] == "Role")
    assert role["rules"] == ROLE_RULES
