"""Follows the access control page on a real secured node, then restores a backup."""

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.docs.pages import ROOT
from tests.support.cluster import PATIENCE_S, running
from tocsin.cli._paging_route import route_advice


class Shell:
    def __init__(self, scratch):
        self.scratch, self.folder = scratch, scratch.folder
        self.transcript, self.background = "", []
        self.env = scratch.client_environment()
        self.env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{self.env['PATH']}"

    def __call__(self, line, code=0):
        options = {"cwd": self.folder, "env": self.env, "text": True}
        if line.endswith("&"):
            self.background.append(
                subprocess.Popen(shlex.split(line[:-1]), stderr=subprocess.PIPE, **options)
            )
            return ""
        done = subprocess.run(
            ["/bin/sh", "-c", line], capture_output=True, timeout=PATIENCE_S, check=False, **options
        )
        self.transcript += f"$ {line}\n{done.stdout}{done.stderr}"
        assert done.returncode == code, self.transcript
        return done.stderr if code else done.stdout


@pytest.fixture
def sh(tmp_path):
    with running(tmp_path, 1, secured=True) as cluster:
        shell = Shell(cluster.scratch)
        try:
            shell("tocsin job list --timeout 50s")
            yield shell
        finally:
            print(shell.transcript)
            for process in shell.background:
                process.kill()
                process.communicate()


def test_the_access_page(sh):
    page = (ROOT / "docs/operations/access.md").read_text()
    for language, text in re.findall(r"(?s)```(\w+)\n(.*?)```", page):
        if language == "yaml":
            (sh.folder / text.splitlines()[0].removeprefix("# ")).write_text(text)
        elif language == "sh":
            for line in text.splitlines():
                sh(line)
    assert "revoked" in sh("tocsin whoami --credentials ann.cred", 6)
    assert "viewer:search" in sh("tocsin job get search/a --credentials billing-editor.cred", 6)
    assert json.loads(sh("tocsin access apply -f current.yaml --prune -o json")) == {"changes": []}
    me = json.loads(sh("tocsin whoami -o json --credentials billing-editor.cred"))
    assert me["namespaces"][0]["queues"] == ["billing", "reports"]
    assert me["principal"]["roles"] == ["editor:billing", "viewer:reports"]

    (worker,) = sh.background
    seen = "".join(
        Path(f"/proc/{each.pid}/{part}").read_text()
        for each in (worker, *sh.scratch.processes.values())
        for part in ("cmdline", "environ")
    )
    sh("tocsin token revoke $(tocsin token list billing-worker -o name)")
    seen += worker.communicate(timeout=PATIENCE_S)[1] + sh.transcript + sh.scratch.tail("n1")
    assert worker.returncode == 6
    files = list(sh.folder.glob("*.cred"))
    assert len(files) == 6
    for path in files:
        assert path.stat().st_mode & 0o777 == 0o600
        assert json.loads(path.read_text())["token"] not in seen


def test_read_commands_work_for_a_viewer_and_hide_payloads(sh):
    sh("tocsin token create ann --role viewer:default")
    sh("tocsin job create a --command 'echo private' && tocsin job trigger a")
    sh("tocsin notification create n --queue default -- echo private")
    for command in ("job get a", "job list", "notification list", "queue list", "cluster status"):
        assert "private" not in sh(f"tocsin {command} --credentials ann.cred")


def test_failed_onboarding_changes_nothing(sh):
    (sh.folder / "red-worker.cred").write_text("mine")
    sh("tocsin access onboard red", 2)
    assert "editor:NAMESPACE" in sh("tocsin token create red-editor --role editor", 2)
    assert [each.read_text() for each in sh.folder.glob("red-*")] == ["mine"]
    assert json.loads(sh("tocsin token list -o json")) == []


def test_onboarding_is_safe_to_repeat(sh):
    first = json.loads(sh("tocsin access onboard red -o json"))
    again = json.loads(sh("tocsin access onboard red -o json"))
    assert again == {"changes": [], "tokens": first["tokens"]}

    editor, worker = sh.folder / "red-editor.cred", sh.folder / "red-worker.cred"
    kept = editor.read_text()
    worker.write_text(kept)
    assert "no token of red-worker" in sh("tocsin access onboard red", 2)
    worker.unlink()
    assert "wrote red-worker.cred" in sh("tocsin access onboard red")
    assert editor.read_text() == kept

    sh("tocsin access offboard red --yes")
    assert "token is revoked" in sh("tocsin access onboard red", 2)
    assert "nothing is left of namespace red" in sh("tocsin access offboard red 2>&1")


def test_a_restore_suspends_tokens_until_they_are_applied_again(sh):
    sh("tocsin access onboard red && tocsin cluster backup saved")
    sh("tocsin token revoke $(tocsin token list red-worker -o name)")
    sh("tocsin access export > current.yaml")
    sh.scratch.kill("n1")
    sh("mv data/n1 old && tocsin restore saved -c cluster.yaml --no-paused")
    sh.scratch.start_node("n1")
    assert "suspended" in sh("tocsin whoami --credentials red-editor.cred --timeout 50s", 6)
    sh("tocsin access apply -f current.yaml && tocsin whoami --credentials red-editor.cred")
    sh("tocsin whoami --credentials red-worker.cred", 6)


def test_a_wrong_prune_is_shown_first_and_can_be_undone(sh):
    sh("tocsin access onboard red --max-jobs 5 && tocsin access export > current.yaml")
    (sh.folder / "wrong.yaml").write_text("namespaces: {search: {queues: [search]}}")
    before = (sh.folder / "current.yaml").read_text()
    prune = "tocsin access apply -f wrong.yaml --prune"

    keyboard, terminal = os.openpty()
    os.write(keyboard, b"n\n")
    options = {"cwd": sh.folder, "env": sh.env, "stdin": terminal, "stderr": terminal}
    declined = subprocess.run(prune.split(), timeout=PATIENCE_S, check=False, **options)
    os.close(terminal)
    shown = b""
    with contextlib.suppress(OSError):  # at the end of the output
        while chunk := os.read(keyboard, 4096):
            shown += chunk
    os.close(keyboard)
    assert declined.returncode != 0
    assert b"Apply this plan?" in shown

    printed = sh(f"{prune} 2>&1")
    assert "plan: principal red-worker: removed" in printed
    assert "tokens revoked: 2" in printed
    assert "token reactivate" in sh("tocsin whoami --credentials red-worker.cred", 6)
    assert "--yes" in sh("tocsin token reactivate red-worker", 2)
    sh("tocsin token reactivate red-worker --yes && tocsin token reactivate red-worker")
    assert "worker:red" in sh("tocsin whoami --credentials red-worker.cred")

    printed = sh("tocsin access apply -f current.yaml 2>&1")
    assert re.findall(r"of (\S+) stays revoked; --reinstate", printed) == ["red-editor"]
    sh("tocsin access apply -f current.yaml --reinstate --prune")
    assert sh("tocsin access export") == before


def test_sharing_a_queue_prints_a_plan_once(sh):
    assert "plan:" not in sh("tocsin access grant ops --queue backup 2>&1")
    printed = sh("tocsin access onboard backup 2>&1")
    assert "plan: namespace backup: queues backup" in printed
    assert route_advice("backup") in printed
    assert "queue backup will be shared by the namespaces backup, ops" in printed
    assert "plan:" not in sh("tocsin access grant ops --queue backup --max-jobs 5 2>&1")


def test_a_paused_restore_runs_nothing_until_it_is_reviewed(sh):
    sh("tocsin access onboard red && tocsin queue pause other --note mine")
    until = f"{datetime.now(UTC) + timedelta(hours=1):%Y-%m-%dT%H:%M:%SZ}"
    # This pause would end by itself, without a review.
    sh(f"tocsin queue pause red --until {until} --note 'ann: upgrade'")
    sh("tocsin access grant ops --queue other && tocsin job create ops/a --queue other --command x")
    sh("tocsin job create red/once --queue red --command \"echo ran >> '$PWD/ran'\"")
    run = sh("tocsin job trigger red/once -o name && tocsin cluster backup saved").split()[0]
    sh.scratch.kill("n1")
    sh("mv data/n1 old && tocsin restore saved -c cluster.yaml")
    sh.scratch.start_node("n1")
    sh("tocsin worker shell --queue red --credentials red-worker.cred &")
    (worker,) = sh.background
    assert any("token reactivate" in line for line in worker.stderr)

    assert len(sh("tocsin token list --suspended -o name").split()) == 2
    assert "after the backup are lost" in sh("tocsin token reactivate red-worker --yes 2>&1")
    assert any("connected to" in line for line in worker.stderr)
    assert "suspended" in sh("tocsin whoami --credentials red-editor.cred", 6)
    assert "run red/once: 1 waiting" in sh("tocsin cluster resume --dry-run")
    assert "--yes" in sh("tocsin cluster resume", 2)
    assert "fix: tocsin cluster resume" in sh("tocsin doctor || true")
    assert not (sh.folder / "ran").exists()

    assert sh("tocsin cluster resume --yes -o name").split() == ["red"]
    queue = json.loads(sh("tocsin queue get red -o json"))
    assert (queue.get("pauseNote"), queue.get("resumeTime")) == ("ann: upgrade", until)
    sh(f"tocsin queue resume red && tocsin run wait {run}")
    assert (sh.folder / "ran").read_text() == "ran\n"
    assert sh("tocsin cluster resume -o name").split() == []
    assert sh("tocsin queue list --filter paused=true -o name").split() == ["other"]
