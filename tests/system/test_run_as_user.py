"""A root worker runs commands as the existing accounts `nobody` and `daemon`."""

import os
import pwd
import subprocess

import pytest

from tests.support.commands import exists, run
from tocsin import AttemptFailed
from tocsin.workers.shell import ShellPolicy


@pytest.fixture
def policy():
    if os.geteuid():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("needs root")
    return ShellPolicy(allow_users=["nobody", "daemon"])


@pytest.mark.parametrize("user", ["nobody", "daemon"])
def test_the_whole_command_has_the_users_ids_and_variables(policy, user):
    account = pwd.getpwnam(user)
    command = "true && id; echo $USER $LOGNAME $HOME; grep ^Uid /proc/$$/status"
    ids, variables, uids = run(command, user=user, policy=policy)["output"].splitlines()
    assert ids == subprocess.check_output(["id", user], text=True).strip()
    assert variables == f"{user} {user} {account.pw_dir}"
    assert uids.split()[1:] == [str(account.pw_uid)] * 4


def test_the_user_can_reopen_standard_streams(policy):
    result = run("cat /dev/stdin > /dev/stderr", stdin="text", user="nobody", policy=policy)
    assert result["output"] == "text"


@pytest.mark.parametrize("user", [None, "root", "0", "bin"])
def test_unlisted_users_are_refused_including_root(policy, user):
    with pytest.raises(AttemptFailed, match=f"--allow-user {user or 'root'}"):
        run("true", user=user, policy=policy)


def test_the_directory_is_entered_with_the_users_permissions(policy, tmp_path):
    tmp_path.chmod(0o700)
    (tmp_path / "inner").mkdir(0o755)
    with pytest.raises(AttemptFailed, match="may not enter"):
        run("ls", cwd=tmp_path / "inner", user="nobody", policy=policy)


def test_the_users_processes_can_be_stopped(policy):
    command = "setsid sleep 99 >/dev/null 2>&1 & echo $!"
    assert not exists(int(run(command, background="kill", user="nobody", policy=policy)["output"]))


def test_the_user_can_read_its_script(policy):
    assert run("#!/bin/bash\nid -un", user="nobody", policy=policy)["output"] == "nobody\n"
