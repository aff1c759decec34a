"""The steps of a CA rotation, with members that load the folder's files when a test says so."""

from itertools import count, product
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.support.folders import fingerprint
from tocsin._durable import write_private
from tocsin._transport import credentials
from tocsin.cli import cli
from tocsin_node.cli import _rotate
from tocsin_node.security import certs, provision, rotation
from tocsin_node.security.provision import ProvisionError
from tocsin_node.security.rotation import NotLoaded, Rotation

STEPS = ("trust", "reissue", "finish")


def init(folder):
    provision.init(folder, ["n1=a.example", "n2=b.example", "n3=c.example"])
    return folder


@pytest.fixture
def prod(tmp_path):
    return init(tmp_path / "prod")


def loaded(folder):
    members = []
    for path in provision.node_certificates(folder):
        files, name = certs.node_files(path.parent, path.stem), certs.NodeName("prod", path.stem)
        pem = certs.load(files, name, for_api=True).pem
        ca, own = pem.ca.decode(), pem.cert.decode()
        members.append(SimpleNamespace(node_id=path.stem, ca_bundle=ca, certificate=own))
    return members


def run(folder, step, members):
    return getattr(Rotation(folder), step)(members)


def test_each_step_waits_for_every_member_and_can_be_copied_in_any_order(prod):
    (prod / "ca.key").unlink()
    for step, following in zip(STEPS, ("reissue", "finish", "trust"), strict=True):
        before = loaded(prod)
        run(prod, step, before)
        after, files = loaded(prod), fingerprint(prod)
        for one, other in product(before + after, repeat=2):
            assert certs.is_issued_by(one.certificate.encode(), other.ca_bundle.encode())
        for refused in (following, "check"):
            with pytest.raises(NotLoaded, match=r"^node n3 [^;]*$"):
                run(prod, refused, [*after[:2], before[2]])
        assert fingerprint(prod) == files
    assert len(provision.renew(prod, days=1)) == 3


def test_a_step_can_be_repeated_after_an_interruption_at_any_write(prod, monkeypatch):
    old = certs.key_ids((prod / "ca.crt").read_bytes())
    budget = 0

    def write(*arguments, **options):
        nonlocal budget
        if (budget := budget - 1) < 0:
            raise InterruptedError
        write_private(*arguments, **options)

    monkeypatch.setattr(rotation, "write_private", write)
    for step in STEPS:
        members = loaded(prod)
        for allowed in count():
            budget = allowed
            try:
                run(prod, step, members)
                break
            except InterruptedError:
                continue
        bundle = credentials.read(prod / "admin.cred").ca
        assert {member.ca_bundle for member in loaded(prod)} == {bundle}
        assert len(certs.key_ids(bundle.encode()) - old) == 1
    assert not old & certs.key_ids(bundle.encode())


def test_a_node_that_is_added_during_a_rotation_takes_part(prod):
    for number, step in enumerate(STEPS, 4):
        run(prod, step, loaded(prod))
        provision.issue(prod, provision.new_node(f"n{number}", f"{step}.example"), days=1)
    assert [member.ca_bundle for member in loaded(prod)] == [(prod / "ca.crt").read_text()] * 6


def test_a_wrong_step_or_folder_is_refused(prod, tmp_path):
    members = loaded(prod)
    with pytest.raises(ProvisionError, match="trust first"):
        run(prod, "reissue", members)
    with pytest.raises(ProvisionError, match="another cluster"):
        run(init(tmp_path / "other"), "trust", members)
    run(prod, "trust", members)
    with pytest.raises(ProvisionError, match="reissue first"):
        run(prod, "finish", members)
    (prod / "n2/certs/n2.crt").unlink()
    with pytest.raises(ProvisionError, match="member n2"):
        run(prod, "reissue", members)


@pytest.mark.parametrize(
    "arguments",
    [
        "ca.key admin.cred",
        "n1/certs/n1.crt admin.cred",
        "/dev/null admin.cred",
        "admin.cred ca.crt",
        "ca.crt admin.cred ca.key",
        "../other/ca.crt admin.cred",
    ],
)
def test_trust_changes_no_file_if_any_input_is_wrong(prod, monkeypatch, arguments):
    init(prod.with_name("other"))
    monkeypatch.chdir(prod)
    before = fingerprint(prod)
    assert CliRunner().invoke(cli, f"certs trust {arguments}").exit_code == 2
    assert fingerprint(prod) == before


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_trust_copies_only_the_certificates(prod, monkeypatch, encoding):
    monkeypatch.chdir(prod)
    before = credentials.read("admin.cred")
    text = f"# Zürich\n{(prod / 'ca.key').read_text()}{before.ca}"
    (prod / "all.pem").write_text(text, encoding, newline="\r\n")
    assert CliRunner().invoke(cli, "certs trust all.pem admin.cred").exit_code == 0
    assert credentials.read("admin.cred") == before


@pytest.fixture
def rotate(prod, monkeypatch):
    monkeypatch.setattr(_rotate, "_members", lambda settings: loaded(prod))
    return lambda step: CliRunner().invoke(cli, ["certs", "rotate", str(prod), step])


def test_restarting_the_steps_after_reissue_keeps_updated_clients_working(prod, rotate):
    rotate("trust")
    client_bundle = (prod / "ca.crt").read_bytes()
    rotate("reissue")
    files = fingerprint(prod)
    again = rotate("trust")
    assert (again.exit_code, again.stdout, fingerprint(prod)) == (0, "", files)
    assert "warning: a rotation is unfinished" in again.stderr
    assert again.stderr.endswith(" finish\n")
    assert [rotate(step).exit_code for step in ("reissue", "finish", "check")] == [0, 0, 0]
    for member in loaded(prod):
        assert certs.is_issued_by(member.certificate.encode(), client_bundle)


def test_finish_without_a_rotation_reports_that_nothing_was_rotated(rotate):
    result = rotate("finish")
    assert (result.exit_code, result.stdout) == (0, "")
    assert "nothing was rotated" in result.stderr
    assert "copy" not in result.stderr


def test_a_foreign_ca_in_the_bundle_is_not_an_unfinished_rotation(prod, tmp_path):
    foreign = (init(tmp_path / "other") / "ca.crt").read_text()
    (prod / "ca.crt").write_text((prod / "ca.crt").read_text() + foreign)
    assert prod / "ca.crt" in run(prod, "trust", loaded(prod))
