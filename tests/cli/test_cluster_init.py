"""`tocsin cluster init` and `tocsin certs renew`, which only write files."""

import shutil
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner
from cryptography import x509

from tocsin._transport import credentials
from tocsin.cli import cli
from tocsin_node import config
from tocsin_node.security import certs

INIT = "cluster init prod n1=a.example n2=192.0.2.2:9000 n3=2001:db8::3"


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def tocsin(command, code=0):
    result = CliRunner().invoke(cli, command.split())
    assert result.exit_code == code, result.output
    return result.output


def files(folder="."):
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def names(node):
    certificate = x509.load_pem_x509_certificate(Path(f"prod/{node}/certs/{node}.crt").read_bytes())
    found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(name.value) for name in found]


def load_n1():
    own = certs.node_files(Path("prod/n1/certs"), "n1")
    return certs.load(own, certs.NodeName("prod", "n1"), for_api=True)


def test_each_node_gets_only_its_own_secret():
    output = tocsin(INIT)
    admin = credentials.read("prod/admin.cred")
    assert list(admin.endpoints.values()) == [
        "a.example:7102",
        "192.0.2.2:9001",
        "[2001:db8::3]:7102",
    ]
    assert {Path(name).name for name in files("prod/n2")} == {
        "cluster.yaml",
        "ca.crt",
        "n2.crt",
        "n2.key",
    }
    assert [name for name, data in files().items() if admin.token.encode() in data] == [
        "prod/admin.cred"
    ]
    assert admin.token not in output
    assert "scp -r prod/n3 '[2001:db8::3]:tocsin'" in output
    assert config.load("prod/n3/cluster.yaml", {}).auth.hashes == {
        credentials.token_hash(admin.token)
    }
    assert names("n3") == ["tocsin://prod/node/n3", "node.tocsin.invalid", "2001:db8::3"]
    days = {kind: (each.end - each.start).days for kind, each in load_n1().lifetimes.items()}
    assert days == {"node": 825, "ca": 3650}


def test_the_working_directory_can_be_the_folder():
    tocsin("cluster init . n1=a.example")
    assert {path.name for path in Path().iterdir()} == {"admin.cred", "ca.crt", "ca.key", "n1"}


def test_nodes_on_one_host_get_their_own_ports():
    tocsin("cluster init prod n1=localhost n2=localhost n3=localhost")
    endpoints = credentials.read("prod/admin.cred").endpoints
    assert list(endpoints.values()) == ["localhost:7102", "localhost:7202", "localhost:7302"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("prod n1=a", "not empty"),
        ("new a.example", "expected ID=HOST"),
        ("new n1=a n2=b", "1, 3, 5 or 7"),
        ("new n1=a n1=b n3=c", "unique id"),
        ("new ../n1=a", "nodes[0].id"),
        ("new n1=me@a", "host name"),
        ("new n1=a:65535", "port"),
        ("new ca=a", "reserved"),
        ("New! n1=a", "cluster_id"),
        ("new --from prod/n1/cluster.yaml n1=a", "n1, n2, n3"),
    ],
)
def test_bad_arguments_write_nothing(arguments, message):
    tocsin(INIT)
    before = files()
    assert message in tocsin(f"cluster init {arguments}", 2)
    assert files() == before


def test_renewal_changes_only_node_certificates_and_follows_a_new_host():
    tocsin(INIT)
    own = Path("prod/n1/cluster.yaml")
    own.write_text(own.read_text().replace("a.example", "z.example"))
    before = files()
    tocsin("certs renew prod")
    changed = {name for name, data in files().items() if before.get(name) != data}
    assert changed == {f"prod/{node}/certs/{node}.crt" for node in ("n1", "n2", "n3")}
    assert names("n1")[1:] == ["node.tocsin.invalid", "z.example"]


def test_an_extended_ca_is_interchangeable_with_the_old_one():
    tocsin(INIT)
    old = load_n1().pem
    assert "CA was extended" in tocsin("certs renew prod --days 3650")
    new = load_n1().pem
    assert credentials.read("prod/admin.cred").ca.encode() == new.ca != old.ca
    for ca, cert in ((old.ca, new.cert), (new.ca, old.cert)):
        Path("prod/n1/certs/ca.crt").write_bytes(ca)
        Path("prod/n1/certs/n1.crt").write_bytes(cert)
        assert load_n1().pem.cert == cert


def test_renewal_needs_the_ca_key_and_signs_no_foreign_certificate():
    tocsin(INIT)
    shutil.copy(certs.create(Path("other"), "prod", ["n3"])["n3"].cert, "prod/n3/certs")
    before = files()
    assert "ca.key cannot be read" in tocsin("certs renew prod/n1/certs", 2)
    assert "not a node certificate of this CA" in tocsin("certs renew prod", 2)
    assert files() == before


def test_local_nodes_start_from_their_folders_without_a_copy():
    output = tocsin("cluster init prod n1=localhost:7101 n2=127.0.0.1:7201 n3=127.0.0.1:7301")
    assert "scp" not in output
    assert "tocsin node -c prod/n2/cluster.yaml --node n2" in output


def test_issuing_a_node_is_safe_to_repeat():
    tocsin(INIT)
    first = tocsin("certs issue n4 d.example --folder prod")
    before = files()
    again = tocsin("certs issue n4 d.example --folder prod")
    assert again.splitlines()[1:] == first.splitlines()[1:]
    assert "already exists" in tocsin("certs issue n4 e.example --folder prod", 2)
    assert "already exists" in tocsin("certs issue n1 a.example --folder prod", 2)
    assert files() == before


def test_a_node_on_this_machine_needs_no_copy():
    tocsin("cluster init prod n1=localhost:9000")
    output = tocsin("certs issue n2 localhost:9010 --folder prod")
    assert "scp" not in output
    assert "tocsin node -c prod/n2/cluster.yaml --node n2 --join" in output


@pytest.mark.parametrize(("option", "count"), [("", 3), ("--nodes 5", 5)])
def test_the_kubernetes_objects_keep_the_keys_apart(option, count):
    printed = (
        CliRunner().invoke(cli, f"cluster init prod --kubernetes cron {option}".split()).stdout
    )
    _, *secrets, permit = yaml.safe_load_all(printed)
    texts = {each["metadata"]["name"]: "".join(each["stringData"].values()) for each in secrets}

    def holders(secret):
        return [name for name, text in texts.items() if secret in text]

    cluster = config.load("prod/tocsin-a-0/cluster.yaml", env={})
    assert len(cluster.node_ids) == count
    assert cluster.node("tocsin-b-0").api_address == "tocsin-b-0.nodes.cron.svc:7102"
    for node in cluster.node_ids:
        assert holders(Path(f"prod/{node}/certs/{node}.key").read_text()) == [node]
    assert holders(Path("prod/ca.key").read_text()) == []
    for name, secret in {"admin": "setup", "workers": "worker", "backup": "backup"}.items():
        assert holders(credentials.read(f"prod/{name}.cred").token) == [f"tocsin-{secret}"]
    assert permit["data"] == {"found_before": cluster.raft.found_before}
    assert not [name for name, content in files().items() if b"tocsin-founding" in content]
    assert "will not be overwritten" in tocsin("cluster init prod --kubernetes cron", 2)


@pytest.mark.parametrize(
    "arguments",
    [
        "",
        "--nodes 3 n1=a.example",
        "--kubernetes cron n1=a.example",
        "--kubernetes cron --from cluster.yaml",
        "--kubernetes cron --nodes 4",
        *(f"--kubernetes={name}" for name in ("", "a.b", "Cron", "cron-", "c" * 64)),
    ],
)
def test_wrong_kubernetes_options_write_nothing(arguments):
    tocsin(f"cluster init prod {arguments}", 2)
    assert files() == {}
