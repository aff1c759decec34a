"""Typical crontab commands leave the same files as under a plain shell."""

import os
import subprocess

import pytest

from tests.support.commands import PATIENCE, exists, run, until
from tocsin import AttemptFailed

REPEATS = int(os.environ.get("TOCSIN_COMMAND_REPEATS", "2"))

SH = [
    "echo one > a; echo two >> a",
    "seq 100 | sort -rn | head -3 > a",
    "yes 2> errors | head -1 > a",
    "ls missing > a 2>&1 || touch failed",
    "mkdir d && cd d && echo x > a",
    "seq 1000 | gzip -n > a.gz",
    "echo x > a; mkdir d; tar cf - a | tar xf - -C d",
    "touch a.old b; find . -name '*.old' -delete",
    "seq 4 | xargs -P 4 -n 1 touch",
    "cat > a",
    "umask 077; cat > a <<END\n$((6 * 7))\nEND",
    "echo x > /dev/stderr && touch a",
    "set -e; touch a; false; touch b",
    "flock -n lock -c 'echo x > a'",
    "(flock 9; flock -n lock true; echo $? > a) 9> lock",
    "flock lock sh -c 'sleep 0.1; touch a' >/dev/null 2>&1 &",
    "timeout 20 sh -c 'echo x > a'",
    "timeout 0.05 sleep 20; echo $? > a",
    "nohup sh -c 'sleep 0.1; echo ok > a' >/dev/null 2>&1 &",
    "setsid sh -c 'sleep 0.1; echo ok > a' >/dev/null 2>&1 &",
    "(sleep 0.1; touch a) >/dev/null 2>&1 &",
    "(sleep 0.05; echo x; touch a) & (sleep 0.1; touch b) &",
    "touch a & nice touch b & wait; ls a b > c",
    "trap 'echo $? > a' EXIT; exit 3",
    "trap 'touch a; exit 0' TERM; kill 0; touch b",
]
BASH = [
    "exec > >(sleep 0.05; tee a) 2>&1; seq 100",
    "set -o pipefail; false | cat; echo $? > a",
    "diff <(seq 3) <(seq 4) &> a",
    "{ sleep 0.1; touch {a,b}; } &>/dev/null & disown",
    "trap 'echo $? > a' ERR; set -m; (exit 4) & wait $!",
]


def files(folder):
    return {
        path.relative_to(folder): (path.stat().st_mode, path.is_file() and path.read_bytes())
        for path in folder.rglob("*")
    }


def run_plain(shell, command, folder):
    """Returns the exit code after all descendants have ended, as they inherit an extra pipe."""
    read, write = os.pipe()
    with open(read, "rb") as pipe:
        done = subprocess.run(
            [shell, "-c", command],
            cwd=folder,
            env={"PATH": os.environ["PATH"], "LANG": "C"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            pass_fds=[write],
            start_new_session=True,
            timeout=PATIENCE,
            check=False,
        )
        os.close(write)
        pipe.read()
    return done.returncode


@pytest.mark.parametrize(
    ("shell", "command"),
    [("/bin/sh", each) for each in SH] + [("/bin/bash", each) for each in BASH],
)
@pytest.mark.parametrize("repeat", range(REPEATS))
def test_same_files_and_exit_code(tmp_path, shell, command, repeat):
    plain, supervised = tmp_path / "plain", tmp_path / "supervised"
    plain.mkdir()
    supervised.mkdir()
    if code := run_plain(shell, command, plain):
        with pytest.raises(AttemptFailed, match=f"^exit code {code}"):
            run(command, shell=shell, cwd=supervised, env={"LANG": "C"})
    else:
        left = run(command, shell=shell, cwd=supervised, env={"LANG": "C"}).get("left_running", [])
        until(lambda: not any(exists(each.split()[0]) for each in left))
    assert files(supervised) == files(plain) != {}
