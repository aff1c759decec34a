"""The `kubernetes` key of job files, and the worker's options. See also tests/kubernetes."""

import json

import pytest
from click.testing import CliRunner

from tocsin._specs.job_documents import BadDocuments, read_documents
from tocsin._specs.job_words import document_of, dumped
from tocsin.cli.worker import worker
from tocsin.errors import ConfigError
from tocsin.workers.kubernetes import connect

CONTAINERS = "containers: [{name: a, image: b}]"


def job_of(template, more=""):
    (document,) = read_documents({"f": f"job: a/b\n{more}kubernetes: {template}\n"})
    return document.job


def test_a_template_keeps_its_types_through_export():
    volumes = "volumes: [{name: v, secret: {defaultMode: 0440, optional: true}}]"
    job = job_of(f"{{metadata: {{labels: {{v: '1'}}}}, spec: {{{CONTAINERS}, {volumes}}}}}")
    template = json.loads(job.payload)
    assert job.handler == "kubernetes"
    assert template["metadata"] == {"labels": {"v": "1"}}
    assert template["spec"]["volumes"][0]["secret"] == {"defaultMode": 0o440, "optional": True}
    exported = document_of(job, None)
    assert exported["kubernetes"] == template
    assert read_documents({"f": dumped(exported)})[0].job.payload == job.payload


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ("nginx", "expected a mapping"),
        (f"{{{CONTAINERS}}}", "got the key 'containers', expected only metadata and spec"),
        ("{spec: {containers: []}}", "at least one container"),
        ("{spec: {containers: [{image: b}]}}", r"spec.containers\[0\].name"),
        ("{spec: {containers: [{name: a, env: [{name: N, value: 1}]}]}}", "put it in quotes"),
        (f"{{spec: {{{CONTAINERS}, restartPolicy: OnFailure}}}}", "use max_attempts"),
        (f"{{metadata: {{namespace: x}}, spec: {{{CONTAINERS}}}}}", "got the key 'namespace'"),
    ],
)
def test_a_bad_template_is_refused(template, message):
    with pytest.raises(BadDocuments, match=message):
        job_of(template)


def test_a_job_has_one_kind_of_work():
    with pytest.raises(BadDocuments, match="cannot be used with handler, command"):
        job_of(f"{{spec: {{{CONTAINERS}}}}}", "command: ls\n")


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--slots=1", "give either --in-cluster or --kubeconfig"),
        ("--service-account=a/b", "not a Kubernetes name"),
        ("--orphan-timeout=2d", "expected 1s to 24h"),
    ],
)
def test_the_worker_checks_its_options(option, message):
    result = CliRunner().invoke(worker, ["kubernetes", "--kube-namespace=a", option])
    assert result.exit_code == 2
    assert message in result.output


NO_SERVER = """\
current-context: a
contexts: [{name: a, context: {cluster: a}}]
clusters: [{name: a, cluster: {insecure-skip-tls-verify: false}}]
"""


@pytest.mark.parametrize(
    ("text", "message"), [("", "cannot load"), ("[a", "cannot load"), (NO_SERVER, "no server")]
)
def test_an_unusable_kubeconfig_is_an_error(tmp_path, text, message):
    (tmp_path / "config").write_text(text)
    with pytest.raises(ConfigError, match=message):
        connect("a", kubeconfig=tmp_path / "config")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "give either --kube-namespace NAME or --queue-map FILE"),
        ("--queue-map=MAP --kube-namespace=a", "give either --kube-namespace"),
        ("--queue-map=MAP --service-account=default", "cannot be used with --queue-map"),
        ("--queue-map=MAP --queue=a --queue=default", "--queue default is not in"),
    ],
)
def test_the_queue_map_is_the_only_source_of_queues(tmp_path, options, message):
    (tmp_path / "map").write_text("queues: {a: {namespace: a}}")
    (tmp_path / "config").write_text("")
    words = [word.replace("MAP", str(tmp_path / "map")) for word in options.split()]
    result = CliRunner().invoke(worker, ["kubernetes", f"--kubeconfig={tmp_path}/config", *words])
    assert result.exit_code == 2
    assert message in result.output
