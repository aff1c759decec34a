"""A command stops at its first failed step, however the job was created."""

import json
import shlex
import shutil
import subprocess

import pytest
import yaml

from tests.web.test_failures import site  # noqa: F401
from tocsin import Job, _scripts
from tocsin.workers import _shell_steps
from tocsin.workers.shell import create_shell_worker
from tocsin.workers.shell_payload import ShellPayload

# ruff: noqa: F811

pytestmark = pytest.mark.slow

GREP_HINT = "; grep also fails if nothing matches, so add `|| true` to allow that"
STEPS = "false\necho reached"


@pytest.fixture
async def attempt(site):
    """Runs the stored job `a`, and returns its run."""
    await site.cluster.serve(create_shell_worker())

    async def run():
        name = (await site.client.trigger("a")).name
        await site.cluster.advance("5m")
        return await site.client.get_run(name)

    return run


async def shell_of(site):
    return json.loads((await site.client.get_job("a")).payload).get("shell")


async def test_it_stops_and_the_error_names_the_step(site, attempt, tmp_path):
    (tmp_path / "orders").touch()
    errors = {
        "cp orders missing/\nrm orders": "exit code 1: cp failed on line 1",
        "true\ncp orders missing/; rm orders": "exit code 1: cp failed on line 2",
        "cat missing | gzip > a.gz": "exit code 1: a pipe (exit codes 1 0) failed on line 1",
        "f() {\n  ls missing\n  rm orders\n}\nf": "exit code 2: ls failed on line 2",
        "true; KEY=hunter2 false hunter2; rm orders": "exit code 1: a step failed on line 1",
        "n=$(grep ERROR orders | wc -l)\nrm orders": "exit code 1: n=$(grep ...) failed on line 1"
        + GREP_HINT,
        'n="$(ls missing)"; rm orders': "exit code 2: n=$(ls ...) failed on line 1",
        "grep ERROR orders; rm orders": "exit code 1: grep failed on line 1" + GREP_HINT,
        "grep ERROR missing; rm orders": "exit code 2: grep failed on line 1",
        "cat missing": "exit code 1",
        "set +e; false; exit 3": "exit code 3",
    }
    for command, error in errors.items():
        await site.client.apply_job("a", command=command, cwd=str(tmp_path), max_attempts=1)
        message = (await attempt()).attempts[0].error.message
        assert message.partition("\n")[0] == error
        assert "[tocsin" not in message
        assert (tmp_path / "orders").exists()


async def test_a_command_sees_nothing_of_the_trap(site, attempt):
    command = 'false || true; if false; then :; fi; echo "$0 $# $(false)"; set +e; false; echo end'
    await site.client.apply_job("a", command=command)
    assert (await attempt()).result_json["output"] == "/bin/bash 0 \nend\n"


async def test_every_interface_stores_the_strict_shell(site):
    client, payload = site.client, json.dumps({"command": STEPS}).encode()

    async def by_cli(words, **options):
        site.tocsin(words, **options)

    ways = [
        lambda: by_cli("job create a --command false"),
        lambda: by_cli("job apply -f -", stdin="{job: a, command: ./run}"),
        lambda: by_cli("job apply -f -", stdin="{job: a, handler: shell, args: {command: ./run}}"),
        lambda: client.apply_job("a", command=STEPS),
        lambda: client.create_job(Job(name="a", handler="shell", payload=payload)),
        lambda: client.apply_job("a", handler="shell", payload=ShellPayload("x").to_json_bytes()),
        lambda: client.apply_jobs([Job(name="a", handler="shell", payload=payload)]),
    ]
    for create in ways:
        await create()
        assert await shell_of(site) == _scripts.STRICT_SHELL
        await client.update_job("a", args={"command": "./other"})
        assert await shell_of(site) == _scripts.STRICT_SHELL
        await client.delete_job("a")


@pytest.mark.parametrize(
    "keys",
    [
        {"command": STEPS, "shell": "/bin/sh"},
        {"command": f"#!/bin/sh\n{STEPS}"},
        {"command": f"#!/bin/bash\n{STEPS}"},
        {"command": STEPS, "labels": {"imported-from": "systemd"}},
        {"command": STEPS, "labels": {"crontab": "ann"}},
    ],
)
async def test_a_chosen_shell_outlasts_an_edit_and_an_export(site, attempt, keys):
    site.tocsin("job apply -f -", stdin=json.dumps({"job": "a", **keys}))
    site.tocsin("job update a --env A=1")
    stored = await site.client.get_job("a")
    site.tocsin("job apply -f -", stdin=site.tocsin("job export a").stdout)
    assert (await site.client.get_job("a")).etag == stored.etag
    assert (await attempt()).result_json["output"] == "reached\n"


@pytest.mark.parametrize(
    ("keys", "is_removed"), [({}, False), ({"shell": "/bin/sh"}, True)], ids=["default", "plain"]
)
async def test_a_triggers_own_command_stops_if_the_jobs_does(site, tmp_path, keys, is_removed):
    (tmp_path / "orders").touch()
    await site.cluster.serve(create_shell_worker())
    await site.client.apply_job("a", command="true", max_attempts=1, **keys)
    payload = json.dumps({"command": "cp orders missing/; rm orders", "cwd": str(tmp_path)})
    done = site.tocsin(f"job trigger a --payload {shlex.quote(payload)}")
    await site.cluster.advance("5m")
    (run,) = [each async for each in site.client.list_runs("default/a")]
    assert (tmp_path / "orders").exists() is not is_removed
    assert run.state == ("SUCCEEDED" if is_removed else "FAILED")
    assert "warning" not in done.stderr


async def test_an_edit_changes_the_shell_only_with_a_line_or_by_name(site):
    strict, plain = _scripts.STRICT_SHELL, "/bin/sh"
    await site.client.apply_job("a", command="./a")
    assert yaml.safe_load(site.tocsin("job export a").stdout).keys() == {"job", "command"}
    edits = [
        ({"command": "./b"}, strict),
        ({"command": "#!/bin/sh\n./b"}, plain),
        ({"command": "./b"}, strict),
        ({"command": "#!/bin/bash\n./b"}, plain),
        ({"command": "./b"}, strict),
        ({"shell": "/bin/sh"}, plain),
        ({"command": "./c"}, plain),
        ({"shell": None}, strict),
    ]
    for edit, shell in edits:
        await site.client.update_job("a", **edit)
        assert await shell_of(site) == shell, edit


async def test_a_worker_without_bash_runs_the_stored_shell(site, attempt, monkeypatch):
    monkeypatch.setattr(_shell_steps, "BASH", "/missing/bash")
    await site.client.apply_job("a", command=STEPS, max_attempts=1)
    assert (await attempt()).attempts[0].error.message == "exit code 1"


@pytest.mark.parametrize("program", ["dash", "busybox"])
def test_the_stored_shell_stops_on_a_host_without_bash(program, tmp_path):
    if not shutil.which(program):
        pytest.skip(f"{program} is not installed")
    (tmp_path / "sh").symlink_to(shutil.which(program))
    words = shlex.split(_scripts.STRICT_SHELL.replace("/bin/", f"{tmp_path}/"))

    def run(command):
        done = subprocess.run([*words, "-c", command], capture_output=True, text=True, check=False)
        return done.returncode, done.stdout + done.stderr

    assert run('echo "it\'s $# $BASH_VERSION"') == (0, "it's 0 \n")
    assert run(STEPS) == (1, "")
    if program == "busybox":  # Only the newest dash has pipefail.
        assert run("false | cat") == (1, "")
