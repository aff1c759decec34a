"""A script that another module imports again has two workers, of which one lacks jobs."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

JOBS = """
from tocsin import Worker
from tocsin.testing import Cluster

worker = Worker(["127.0.0.1:1"], app="shop")

@worker.job(cron="0 1 * * *")
def report(): ...

import mail

if __name__ == "__main__":
    {}
"""
SYNC = (
    "with Cluster.embedded(nodes=1) as cluster: print(*worker.sync(cluster.sync_client()).created)"
)
DIGEST = "@worker.job(cron='0 7 * * *')\ndef digest(): ..."


def run(folder, call, mail):
    (folder / "jobs.py").write_text(JOBS.format(call))
    (folder / "mail.py").write_text(f"from jobs import worker\n{mail}")
    command = [sys.executable, "jobs.py"]
    return subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=120, check=False
    )


@pytest.mark.parametrize(
    ("call", "mail", "missing", "code"),
    [
        (SYNC, DIGEST, "default/digest", 1),
        ("worker.run()", DIGEST, "default/digest", 2),
        ("worker.run()", "@worker.handler\ndef send(ctx): ...", "send", 2),
    ],
    ids=["sync", "run", "handler"],
)
def test_the_copy_that_lacks_jobs_neither_syncs_nor_runs(tmp_path, call, mail, missing, code):
    done = run(tmp_path, call, mail)
    assert (done.returncode, done.stdout) == (code, "")
    assert f"as __main__ and as jobs, so this worker lacks {missing};" in done.stderr
    assert "`tocsin job sync jobs:worker`" in done.stderr


def test_a_second_import_that_declares_nothing_more_is_harmless(tmp_path):
    assert run(tmp_path, SYNC, "").stdout == "default/report\n"
