"""Variables, secrets and users of commands. Switching users is tested in tests/system."""

import json
import os
import pwd
import sys

import pytest

from tests.support.commands import run
from tocsin import AttemptFailed
from tocsin.workers.secrets import Secrets
from tocsin.workers.shell import ShellPolicy
from tocsin.workers.shell_payload import ShellPayload, ShellPayloadError

ME = pwd.getpwuid(os.geteuid()).pw_name


def test_logname_is_set_when_the_worker_has_none(monkeypatch):
    monkeypatch.delenv("LOGNAME", raising=False)
    monkeypatch.delenv("USER", raising=False)
    assert run("echo $LOGNAME $USER")["output"] == f"{ME} {ME}\n"


def test_wildcards_skip_worker_settings_and_the_job_wins(monkeypatch):
    for name in ("A", "B", "TOCSIN_CREDENTIALS"):
        monkeypatch.setenv(name, "worker")
    policy = ShellPolicy(pass_env=["*"])
    result = run("echo $A $B $TOCSIN_CREDENTIALS", env={"B": "job"}, policy=policy)
    assert result["output"] == "worker job\n"


def test_a_secret_is_masked_across_chunks():
    policy = ShellPolicy(secrets=Secrets(values={"team/db": "hunter2"}))
    command = "echo ${#DB} $DB; printf hun; sleep 0.05; printf 'ter2 hun'"
    assert run(command, secret_env={"DB": "db"}, policy=policy)["output"] == "7 ***\n*** hun"


@pytest.mark.parametrize(
    ("parts", "kind"),
    [({"secret_env": {"DB": "db"}}, "secret-missing"), ({"user": "daemon"}, "user-not-allowed")],
)
def test_a_refused_command_does_not_start(tmp_path, parts, kind):
    policy = ShellPolicy(secrets=Secrets(values={"other/db": "hunter2"}))
    with pytest.raises(AttemptFailed) as caught:
        run("touch ran", cwd=tmp_path, policy=policy, **parts)
    assert caught.value.kind == kind
    assert not (tmp_path / "ran").exists()


def test_a_job_may_name_the_workers_own_user():
    assert run("id -un", user=ME)["output"] == f"{ME}\n"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"pass_env": ["A=b"]}, "one variable name"),
        ({"allow_users": ["no-such-user"]}, "no such user"),
        ({"allow_users": ["root"]}, "must run as root"),
    ],
)
def test_bad_worker_options_fail_at_start(monkeypatch, options, message):
    monkeypatch.setattr(os, "geteuid", lambda: 1234)
    with pytest.raises(ValueError, match=message):
        ShellPolicy(**options)


@pytest.mark.parametrize(
    "parts",
    [
        {"user": ""},
        {"user": 0},
        {"background": ["wait"]},
        {"kill_grace_s": -1},
        {"kill_grace_s": True},
        {"secret_env": {"A": "../other/db"}},
        {"secret_env": {"A": "db"}, "env": {"A": "b"}},
    ],
)
def test_bad_payload_keys_are_named(parts):
    with pytest.raises(ShellPayloadError, match=f"^{next(iter(parts))}"):
        ShellPayload.from_json_bytes(json.dumps({"command": "true", **parts}).encode())


def test_default_payloads_have_only_keys_that_older_workers_know():
    keys = list(json.loads(ShellPayload("true").to_json_bytes()))
    assert keys == ["command", "cwd", "env", "shell", "stdin"]


@pytest.mark.parametrize(("env", "logged"), [({}, "step 1\n"), ({"PYTHONUNBUFFERED": ""}, "")])
def test_python_output_is_not_held_in_a_buffer(env, logged):
    dies = f"{sys.executable} -Sc 'import os; print(\"step 1\"); os._exit(0)'"
    assert run(dies, env=env)["output"] == logged
