"""`tocsin worker shell` as a real process."""

import json
import os
import signal

import pytest

from tests.support.commands import exists, pid_in, worker_process
from tocsin.workers.shell_payload import ShellPayload

SHELL = ("-m", "tocsin", "worker", "shell")


def payload(command, **parts):
    return ShellPayload(command, **parts).to_json_bytes()


@pytest.mark.parametrize(("number", "lease"), [(signal.SIGKILL, 600), (signal.SIGSTOP, 2)])
async def test_commands_end_when_the_worker_is_killed_or_frozen(kit, tmp_path, number, lease):
    command = "(setsid sh -c 'sleep 0.5; echo $$ > pid; exec sleep 99' &); sleep 99"
    async with worker_process(kit, *SHELL, "--endpoints") as worker:
        worker.assign("shell", payload(command, cwd=str(tmp_path)), lease_seconds=lease)
        pid = await kit.until(lambda: pid_in(tmp_path / "pid"))
        worker.process.send_signal(number)
        await kit.until(lambda: not exists(pid))


async def test_failing_renewals_leave_time_to_clean_up(kit, tmp_path):
    command = "trap 'echo tidied; exit 0' TERM; sleep 4; touch renewed; sleep 99"
    async with worker_process(kit, *SHELL, "--endpoints") as worker:
        key = worker.assign("shell", payload(command, cwd=str(tmp_path)), lease_seconds=4)
        await kit.until((tmp_path / "renewed").exists)
        worker.stream.acknowledges = False
        report = await worker.stream.report(*key)
    assert (report.error.kind, report.retryable) == ("lease-lost", True)
    assert report.details.output.endswith("tidied\n")


async def test_a_worker_that_inherits_orphans_leaves_no_zombies(kit):
    program = (
        "from tocsin._platform.process import adopt_orphans; assert adopt_orphans(); "
        "from tocsin.cli import main; main()"
    )
    async with worker_process(kit, "-c", program, "worker", "shell", "--endpoints") as worker:
        for code in range(1, 21):
            report = await worker.call("shell", payload(f"(true & echo $!); exit {code}"))
            assert report.details.process.exit_code == code
            await kit.until(lambda report=report: not exists(int(report.details.output)))
        report = await worker.call("shell", payload("echo $$; kill -9 $PPID; sleep 99"))
        await kit.until(lambda: not exists(int(report.details.output)))


async def test_variables_and_secrets_arrive_and_the_log_stays_clean(kit, tmp_path):
    (tmp_path / "team").mkdir()
    (tmp_path / "team/db").write_text("hunter2\n")
    options = ("--pass-env", "APP_*", "--secrets-dir", tmp_path, "--endpoints")
    env = os.environ | {"APP_A": "a", "OTHER": "b"}
    forged = payload(r'printf "$DB\033[2J\nforged"; exit 1', secret_env={"DB": "db"})
    with (tmp_path / "log").open("w") as file:
        async with worker_process(kit, *SHELL, *options, env=env, stderr=file) as worker:
            good = await worker.call("shell", payload("echo $APP_A$OTHER"))
            bad = await worker.call("shell", forged)
    assert json.loads(good.result)["output"] == "a\n"
    assert b"hunter2" not in bad.SerializeToString()
    assert "\n    ***\\x1b[2J\n    forged\n" in (tmp_path / "log").read_text()
