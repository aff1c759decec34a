"""`tocsin import kubernetes`."""

import copy
import itertools
import json
import random
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
import yaml
from click.testing import CliRunner

from tocsin._imports.kubernetes import translate
from tocsin._imports.kubernetes_files import FILE_BYTES_MAX, Manifest
from tocsin._imports.kubernetes_schedule import has_unusual_changes
from tocsin._specs.job_documents import read_documents
from tocsin._specs.job_words import dumped
from tocsin.cli import _bridge
from tocsin.cli.importing import import_

DATA = Path(__file__).parents[1] / "data/cronjobs"
TEXT = (DATA / "report.yaml").read_text()
REPORT = yaml.safe_load(TEXT)
POD = REPORT["spec"]["jobTemplate"]["spec"]["template"]


def cron_job(job=(), **spec):
    changed = copy.deepcopy(REPORT)
    changed["spec"].update(spec)
    changed["spec"]["jobTemplate"]["spec"].update(job)
    return changed


def invoke(text, *options):
    result = CliRunner().invoke(import_, ["kubernetes", "-", *options], input=text)
    assert isinstance(result.exception, SystemExit | None), result.exception
    return result


@pytest.fixture
def imported(tmp_path):
    """Returns the report of each CronJob, with the keys of its file."""

    def run(source, *options):
        text = source if isinstance(source, str | bytes) else yaml.safe_dump(source)
        result = invoke(
            text, "--out", str(tmp_path), "--force", "--partial", "-o", "json", *options
        )
        assert result.exit_code == 0, result.output
        jobs = json.loads(result.stdout)["jobs"]
        for job in jobs:
            job["keys"] = job["file"] and yaml.safe_load(Path(job["file"]).read_text())
        return jobs

    return run


def test_a_cron_job_becomes_a_job_file(imported):
    (job,) = imported(TEXT)
    assert job["verdict"] == "same"
    assert len(job["nextTimes"]) == 3
    assert job["stop"].startswith("kubectl -n billing patch cronjob report -p ")
    spec = {key: value for key, value in POD["spec"].items() if key != "restartPolicy"}
    assert job["keys"] == {
        "job": "default/report",
        "cron": "30 2 * * *",
        "tz": "Europe/Berlin",
        "dst_gap": "skip",
        "dst_fold": "both",
        "overlap": "queue_one",
        "misfire": "latest",
        "lease": "10m",
        "queue": "kubernetes.billing_reporter",
        "max_attempts": 3,
        "retry_initial": "10s",
        "retry_factor": 2,
        "retry_max": "10m",
        "attempt_timeout": "31d",
        "kubernetes": {"metadata": POD["metadata"], "spec": spec},
        "labels": {
            "kubernetes-namespace": "billing",
            "kubernetes-cronjob": "report",
            "imported-from": "kubernetes",
        },
    }
    (document,) = read_documents({"f": Path(job["file"]).read_text()})
    assert json.loads(document.job.payload)["spec"] == spec


def exported():
    """As kubectl prints a live object."""
    item = cron_job() | {"status": {"lastScheduleTime": "2026-01-01T01:30:00Z"}}
    applied = {"kubectl.kubernetes.io/last-applied-configuration": json.dumps(REPORT) + "\n"}
    item["metadata"] |= {"uid": "1-2", "generation": 3, "annotations": applied}
    item["spec"]["suspend"] = False
    item["spec"]["jobTemplate"]["metadata"] = {"creationTimestamp": None}
    return {"apiVersion": "v1", "items": [item], "kind": "List", "metadata": {}}


SERVICE = "kind: Service\nmetadata: {name: a, name: repeated}\n"
FORMS = {
    "documents": f"{SERVICE}---\n{TEXT}...\n---\n",
    "helm": f"---\n# Source: a/empty.yaml\n---\n# Source: a/b.yaml\n{TEXT}\n  \n---\n{SERVICE}",
    "kubectl": yaml.safe_dump(exported()),
    "json": json.dumps(exported(), indent=4),
    "api": json.dumps({"kind": "CronJobList", "items": [REPORT | {"kind": None}]}).replace(
        '"kind": null, ', ""
    ),
    "crlf": TEXT.replace("\n", "\r\n"),
    "powershell": TEXT.replace("\n", "\r\n").encode("utf-16"),
    "beta": TEXT.replace("batch/v1", "batch/v1beta1"),
}


@pytest.mark.parametrize("form", FORMS)
def test_files_as_people_save_them(imported, form):
    (expected,), (job,) = imported(TEXT), imported(FORMS[form])
    assert (job["verdict"], job["keys"]) == ("same", expected["keys"])


def rules(*rules):
    return cron_job({"podFailurePolicy": {"rules": list(rules)}})


def exits(action, *codes, operator="In"):
    return {"action": action, "onExitCodes": {"operator": operator, "values": list(codes)}}


def disrupted(action):
    return {"action": action, "onPodConditions": [{"type": "DisruptionTarget"}]}


INDEXED = {"completionMode": "Indexed", "completions": 4, "parallelism": 2}


@pytest.mark.parametrize(
    ("source", "verdict", "keys"),
    [
        (cron_job(concurrencyPolicy=None), "different", {"overlap": "allow"}),
        (cron_job(concurrencyPolicy=None, schedule="0 0 31 2 *"), "same", {"overlap": "allow"}),
        (cron_job(concurrencyPolicy="Replace"), "different", {"overlap": "cancel_running"}),
        (cron_job(suspend=True), "same", {"paused": True}),
        (cron_job(startingDeadlineSeconds=90), "different", {"start_deadline": "1m30s"}),
        (cron_job(failedJobsHistoryLimit=1), "same", {"keep_runs": None}),
        (cron_job(schedule="0 0 31 2 *", timeZone=None), "same", {"cron": None, "tz": None}),
        (cron_job(schedule="*/90 0 */1 * MON"), "same", {"cron": "0 0 * * 1"}),
        (cron_job(schedule="CRON_TZ=Asia/Tokyo @daily"), "same", {"tz": "Asia/Tokyo"}),
        (cron_job(schedule="@every 1h"), "different", {"every": "1h", "tz": None}),
        (cron_job(timeZone="Australia/Lord_Howe"), "different", {"cron": "30 2 * * *"}),
        (cron_job({"backoffLimit": None}), "same", {"max_attempts": 7}),
        (cron_job({"backoffLimit": 5000}), "different", {"max_attempts": 1000}),
        (
            cron_job({"activeDeadlineSeconds": 600, "backoffLimit": 0}),
            "same",
            {"attempt_timeout": "10m", "max_attempts": 1},
        ),
        (cron_job({"activeDeadlineSeconds": 600}), "different", {"non_retryable": ["timed-out"]}),
        (cron_job({"completions": 1, "parallelism": 3}), "same", {"parts": None}),
        (
            cron_job(INDEXED | {"backoffLimitPerIndex": 1}, startingDeadlineSeconds=90),
            "different",
            {"parts": 4, "max_parallel": 2, "max_attempts": 2, "start_deadline": None},
        ),
        (
            rules(exits("Count", 2), exits("FailJob", 2, 137)),
            "same",
            {"non_retryable": ["exit-code-137", "out-of-memory"]},
        ),
        (rules(exits("Ignore", 2)), "different", {"non_retryable": None}),
        (rules(disrupted("Ignore")), "same", {"uncounted_drains": 100, "non_retryable": None}),
        (
            rules(disrupted("FailJob"), disrupted("Ignore")),
            "same",
            {"uncounted_drains": None, "non_retryable": ["evicted"]},
        ),
        (TEXT.replace("Never", "OnFailure"), "different", {"max_attempts": 3}),
        (TEXT.replace("automountServiceAccountToken: no", "hostPID: true"), "different", {}),
    ],
)
def test_settings_are_translated(imported, source, verdict, keys):
    (job,) = imported(source)
    assert job["verdict"] == verdict, job["settings"]
    assert {key: job["keys"].get(key) for key in keys} == keys


@pytest.mark.parametrize("deadline", [None, 3600])
def test_the_pods_after_a_workers_outage_are_reported_with_a_remedy(imported, deadline):
    (job,) = imported(cron_job(concurrencyPolicy="Allow", startingDeadlineSeconds=deadline))
    (finding,) = [each for each in job["settings"] if each["setting"] == "concurrencyPolicy: Allow"]
    assert finding["verdict"] == "different"
    assert "missed times start together" in finding["detail"]
    assert "overlap: queue_one" in finding["detail"]


def test_the_pods_of_an_indexed_job_keep_their_index(imported):
    (job,) = imported(cron_job(INDEXED))
    (container,) = job["keys"]["kubernetes"]["spec"]["containers"]
    assert container["env"] == [{"name": "JOB_COMPLETION_INDEX", "value": "$(TOCSIN_PART_INDEX)"}]


@pytest.mark.parametrize(
    ("source", "setting", "advice"),
    [
        (cron_job(timeZone=None), "timeZone: unset", "--tz"),
        (cron_job(timeZone="Mars/Base"), "timeZone: Mars/Base", "Mars/Base"),
        (cron_job(schedule="0 0 * * 7"), "schedule: 0 0 * * 7", "within 0-6"),
        (cron_job(backoffLimit=1), "spec.backoffLimit", "spelling and place"),
        (cron_job(suspend="true"), "spec.suspend", "true or false"),
        (cron_job({"parallelism": 2}), "parallelism: 2", "Indexed"),
        (cron_job({"managedBy": "a/b"}), "spec.jobTemplate.spec.managedBy", "remove it"),
        (rules(exits("FailJob", 1, operator="NotIn")), "podFailurePolicy.rules[0]", "operator In"),
        (TEXT.replace("name: report", "name: a;ls", 1), "metadata.name", "not a Kubernetes name"),
        (TEXT + "spec: {}\n", "spec", "again"),
    ],
)
def test_a_refusal_says_what_to_do(imported, source, setting, advice):
    (job,) = imported(source)
    refused = {s["setting"]: s["detail"] for s in job["settings"] if s["verdict"] == "refused"}
    assert job["file"] is None
    assert advice in refused[setting]


def test_the_controllers_zone_is_only_a_default(imported):
    assert imported(cron_job(timeZone=None), "--tz=UTC")[0]["keys"]["tz"] == "UTC"
    assert imported(TEXT, "--tz=UTC")[0]["keys"]["tz"] == "Europe/Berlin"


def test_namespaces_get_their_own_names_and_queues(imported):
    text = f"{TEXT}---\n{TEXT.replace('billing', 'sales')}"
    assert [(job["job"], job["keys"]["queue"]) for job in imported(text)] == [
        ("default/billing-report", "kubernetes.billing_reporter"),
        ("default/sales-report", "kubernetes.sales_reporter"),
    ]
    worker = "--queue kubernetes.sales_reporter --kube-namespace sales --service-account reporter"
    assert worker in invoke(text, "--dry-run").stderr
    assert "omit --queue" in invoke(text, "--dry-run", "--queue=one").stderr


BOMB = "a0: &a0 [x, x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: "#" * (FILE_BYTES_MAX + 1), "16 MiB"),
        (lambda: BOMB, "the limit is"),
        (lambda: "[" * 10_000, "nested too deeply"),
        (lambda: "{{- if .Values.on }}\n" + TEXT + "{{- end }}\n", "helm template"),
        (lambda: "kind: Service\n" + TEXT, "put --- between objects"),
        (lambda: SERVICE, "not CronJobs: 1 Service"),
    ],
)
def test_unusable_input_is_an_error(make, message):
    result = invoke(make(), "--dry-run")
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.slow
def test_schedules_fire_when_the_cron_library_of_kubernetes_does():
    seen = Counter()
    for line in (DATA / "next_times.tsv").read_text().splitlines():
        zone, start, schedule, steps = line.split("\t")
        result, _ = translate(Manifest(1, cron_job(schedule=schedule, timeZone=zone), ()), "", None)
        assert (result.verdict == "refused") == (steps == "invalid"), line
        if steps == "invalid":
            continue
        keys = {key: result.job[key] for key in result.job.keys() - {"kubernetes"}}
        (document,) = read_documents({"f": dumped({"job": "a", "handler": "h", **keys})})
        schedules = document.job.schedules
        if "cron" in keys:
            after = datetime.fromtimestamp(int(start), UTC)
            fires = _bridge.preview_offline(schedules, after, 8).fires
            times = [int(start), *(int(fire.time.timestamp()) for fire in fires)]
            ours = [later - earlier for earlier, later in itertools.pairwise(times)]
        else:
            ours = [each.interval.total_seconds() for each in schedules] * 8
        is_same = ours == [int(step) for step in steps.split()]
        assert is_same or has_unusual_changes(ZoneInfo(zone), 2024), line
        seen[is_same] += 1
    assert seen == {True: 997, False: 20}


def places(value):
    keys = value if isinstance(value, dict) else range(len(value) if type(value) is list else 0)
    for key in keys:
        yield value, key
        yield from places(value[key])


@pytest.mark.parametrize("seed", range(3))
def test_damaged_manifests_raise_nothing_unexpected(seed):
    rng = random.Random(seed)
    odd = [
        None,
        True,
        -1,
        0,
        2**70,
        1.5,
        "",
        "x" * 2000,
        "\0\n\u2028",
        [],
        [1],
        [{}],
        {},
        {"a": []},
    ]
    odd += ["TZ= ", "@every 9999999999h", "TZ=../a @daily", "no", "0440", "1e999", "Indexed"]
    full = rules(exits("FailJob", 1), {"action": "Ignore", "onPodConditions": [{"type": "A"}]})
    full["spec"] |= {"suspend": True, "startingDeadlineSeconds": 5}
    full["spec"]["jobTemplate"]["spec"] |= INDEXED | {"activeDeadlineSeconds": 9}
    for _ in range(60):
        source = copy.deepcopy(rng.choice([full, REPORT, exported()]))
        for parent, key in rng.sample(list(places(source)), rng.randint(1, 3)):
            parent[key] = copy.deepcopy(rng.choice(odd))
        text = rng.choice([json.dumps, yaml.safe_dump])(source)
        if rng.random() < 0.2:
            at = rng.randrange(len(text))
            text = text[:at] + rng.choice("{}[]:&*!\t'\"\n") + text[at + rng.randrange(9) :]
        assert invoke(text, "--dry-run", "--partial", "--tz=UTC").exit_code in (0, 2), text
