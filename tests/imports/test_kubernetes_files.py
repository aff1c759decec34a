"""What `tocsin import kubernetes` makes of real trees and exports, and how it sums them up."""

import json
from collections import Counter
from pathlib import Path

import pytest
import yaml

from tests.support.cron_jobs import cron_job, manifest
from tocsin._imports.kubernetes_files import cron_jobs
from tocsin._input import documents
from tocsin._input.documents import DocumentError

TEXT = yaml.safe_dump(cron_job())
UNREADABLE = {
    "encrypted": b"\0GITCRYPT\0\xff\xfe",
    "latin": b"a: \xe9\n",
    "template": "{{- if .Values.on }}\nkind: Service\n{{- end }}\n",
    "broken at its end": yaml.safe_dump(cron_job("half")) + "---\n[",
}


@pytest.mark.parametrize("kind", UNREADABLE)
def test_an_unreadable_file_of_a_directory_is_named_and_skipped(run, tmp_path, kind):
    files = {"tree/c.yaml": TEXT, "tree/secret.yaml": UNREADABLE[kind]}
    assert "secret.yaml" in run("import kubernetes tree", files, 2).stderr
    assert (
        "secret.yaml"
        in run("import kubernetes tree/c.yaml tree/secret.yaml --partial", code=2).stderr
    )
    assert not (tmp_path / "imported").exists()
    done = run("import kubernetes tree --partial -o name")
    assert done.stdout == "default/tidy\n"
    assert "tree/secret.yaml" in done.stderr


def test_an_unreadable_subdirectory_and_a_broken_link_are_skipped(run, tmp_path, monkeypatch):
    def entries(folder, real=Path.iterdir):
        if folder.name == "private":
            raise PermissionError(13, "Permission denied")
        return real(folder)

    (tmp_path / "tree/private").mkdir(parents=True)
    (tmp_path / "tree/link.yaml").symlink_to("nowhere")
    monkeypatch.setattr(Path, "iterdir", entries)
    assert "private" in run("import kubernetes tree -R", {"tree/c.yaml": TEXT}, 2).stderr
    done = run("import kubernetes tree -R --partial -o name")
    assert done.stdout == "default/tidy\n"
    assert "tree/private" in done.stderr
    assert "tree/link.yaml" in done.stderr


def test_a_repeated_key_has_its_last_value_and_is_reported(run, tmp_path):
    twice = TEXT.replace("- image: busybox", "- image: old\n            image: new")
    items = [yaml.safe_dump([cron_job(name)]) for name in ("a", "b")]
    items[1] = items[1].replace("    timeZone", "    schedule: 5 4 * * *\n    timeZone")
    files = {"a.yaml": twice, "b.yaml": "kind: List\nitems:\n" + "".join(items)}
    jobs = json.loads(run("import kubernetes a.yaml b.yaml -o json", files).stdout)["jobs"]
    assert [job["verdict"] for job in jobs] == ["same"] * 3
    assert [
        [s["setting"] for s in job["settings"] if "repeated" in s["detail"]] for job in jobs
    ] == [
        ["spec.jobTemplate.spec.template.spec.containers[0].image"],
        [],
        ["spec.schedule"],
    ]
    assert "image: new" in (tmp_path / "imported/tidy.yaml").read_text()
    assert "cron: 5 4 * * *" in (tmp_path / "imported/b.yaml").read_text()


def test_objects_without_a_separator_are_not_taken_for_one(run):
    files = {"c.yaml": TEXT + yaml.safe_dump(cron_job("other"))}
    (job,) = json.loads(run("import kubernetes c.yaml -o json", files, 4).stdout)["jobs"]
    assert (job["name"], job["verdict"]) == ("tidy", "refused")


def test_the_limit_on_values_applies_to_each_item_of_an_export(monkeypatch):
    monkeypatch.setattr(documents, "VALUES_MAX", 100)
    monkeypatch.setattr(documents, "LIST_VALUES_MAX", 1000)
    assert len(list(cron_jobs(manifest(*[cron_job()] * 20), Counter()))) == 20
    with pytest.raises(DocumentError, match="the limit is 100 values"):
        list(cron_jobs(manifest(cron_job(), cron_job(more=[1] * 100)), Counter()))
    with pytest.raises(DocumentError, match="the limit is 1,000 values; split it"):
        list(cron_jobs(manifest(*[cron_job()] * 40), Counter()))


def test_each_item_of_an_export_has_its_own_faults():
    item = yaml.safe_dump([cron_job()]).replace("busybox", "!secret busybox")
    found = list(cron_jobs("kind: List\nitems:\n" + item * 110, Counter()))
    assert [len(each.faults) for each in found] == [1] * 110


def test_only_a_syntax_error_suggests_helm(run, monkeypatch):
    monkeypatch.setattr(documents, "VALUES_MAX", 10)
    files = {"c.yaml": manifest(cron_job(note="{{ x }}"))}
    assert "helm" not in run("import kubernetes c.yaml", files, 2).stderr


def live(index):
    """As kubectl exports a CronJob that Helm installed."""
    policy = "Allow" if index % 3 == 0 else "Forbid"
    item = cron_job(f"job-{index}", f"team-{index % 60}", concurrencyPolicy=policy)
    labels = {"app.kubernetes.io/name": f"job-{index}", "app.kubernetes.io/managed-by": "Helm"}
    annotations = {"meta.helm.sh/release-name": f"release-{index}"}
    item["metadata"] |= {"labels": labels, "annotations": annotations, "uid": f"1-{index}"}
    item["spec"] |= {"suspend": False, "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1}
    item["spec"]["jobTemplate"]["metadata"] = {"labels": labels}
    item["spec"]["jobTemplate"]["spec"]["ttlSecondsAfterFinished"] = 60 + index
    if index % 10 == 1:
        item["spec"]["startingDeadlineSeconds"] = 100 + index
    return item


@pytest.mark.slow
def test_the_summary_of_300_cron_jobs_fits_in_40_lines(run):
    files = {"all.json": manifest(*map(live, range(300)))}
    done = run("import kubernetes all.json --start +1h", files)
    assert len(done.output.splitlines()) <= 40, done.output
    assert max(map(len, done.stdout.splitlines())) < 300, done.stdout
    # 100 allow overlaps, and 20 of the others have a deadline.
    assert "180 same, 120 different, 0 refused" in done.stdout
