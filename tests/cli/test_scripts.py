"""Storing scripts: which interpreter a job gets, and the warnings about its command."""

import json
import shlex
import uuid
from dataclasses import replace

import pytest

from tests.cli.test_warnings import applied, warnings
from tocsin import Job
from tocsin.v1 import job_pb2
from tocsin.workers.shell import create_shell_worker
from tocsin.workers.shell_payload import ShellPayload

SCRIPT = "#!/bin/bash -e\nfalse\necho reached"
FILE = json.dumps({"job": "a", "command": SCRIPT})
RAW = Job(name="a", handler="shell", payload=Job.json(command=SCRIPT))
# What release 0.5.0 stores for the key `command`.
OLD = b'{"command":%s,"cwd":null,"env":{},"shell":"/bin/sh","stdin":null}' % (
    json.dumps(SCRIPT).encode()
)


async def store_as_an_older_client(client, payload=OLD, name="a", queue=""):
    job = job_pb2.Job(name=name, handler="shell", payload=payload, queue=queue)
    request = job_pb2.UpdateJobRequest(job=job, allow_missing=True, request_id=uuid.uuid4().hex)
    return await client._pool.call(lambda s: s.jobs.UpdateJob, request, within=30)


async def outcome(team):
    await team.cluster.serve(create_shell_worker("127.0.0.1:1"))
    run = await team.client.trigger("a")
    await team.cluster.advance(60)
    return (await team.client.get_run(run.name)).state


async def counts(team):
    return json.loads((await team.client.get_job("a")).payload).get("shebang", False)


async def by_command(team, line, stdin=None):
    assert not warnings(team.tocsin(line, stdin))


WAYS = {
    "file": lambda team: by_command(team, "job apply -f -", FILE),
    "options": lambda team: by_command(team, f"job create a --command {shlex.quote(SCRIPT)}"),
    "keys": lambda team: team.client.apply_job("a", command=SCRIPT),
    "payload": lambda team: team.client.apply_job(RAW),
    "create": lambda team: team.client.create_job(RAW),
    "batch": lambda team: team.client.apply_jobs([replace(RAW, name="b", handler="own"), RAW]),
    "class": lambda team: team.client.apply_job(
        replace(RAW, payload=ShellPayload(SCRIPT).to_json_bytes())
    ),
}


@pytest.mark.parametrize("way", WAYS)
async def test_the_line_counts_however_a_job_is_stored(team, way):
    await WAYS[way](team)
    assert await outcome(team) == "FAILED"
    if way == "batch":
        assert (await team.client.get_job("b")).payload == RAW.payload


@pytest.mark.parametrize("payload", [OLD, RAW.payload])
async def test_an_older_clients_job_stays_as_it_is(team, payload):
    await store_as_an_older_client(team.client, payload)
    team.tocsin("job update a --priority 5")
    await team.client.update_job("a", description="")
    again = await store_as_an_older_client(team.client, payload)
    assert (again.changed, again.job.payload) == (False, payload)
    assert ["#! line is ignored" in each for each in again.job.warnings] == [True]
    team.tocsin("job update a --env A=1")
    assert await outcome(team) == "SUCCEEDED"


async def test_diff_and_apply_announce_the_change(team):
    await store_as_an_older_client(team.client)
    team.tocsin("job diff -f -", team.tocsin("job export").stdout)
    diff = team.tocsin("job diff -f -", FILE, exit_code=9)
    assert diff.stdout.splitlines() == ["~ default/a", "  - shell: /bin/sh"]
    assert not await counts(team)
    for result in diff, team.tocsin("job apply -f -", FILE):
        assert "its #! line now chooses the interpreter" in warnings(result)[0]
    assert await counts(team)
    assert not await team.client.list_stalls(ignored_shebangs=True)
    team.tocsin("job diff -f -", team.tocsin("job export").stdout)
    assert not warnings(team.tocsin("job apply -f -", FILE))


async def test_an_update_chooses_the_interpreter_only_with_the_command_or_shell(team):
    team.tocsin("job create a --command true")
    for options, expected in [
        (f"--command {shlex.quote(SCRIPT)}", True),
        ("--env A=1", True),
        ("--shell /bin/sh", False),
        ("--env A=2", False),
        ("--unset shell", True),
        ("--command true", False),
        ("--shell /bin/bash", False),
        (f"--command {shlex.quote(SCRIPT)}", False),
    ]:
        team.tocsin(f"job update a {options}")
        assert await counts(team) == expected, options


async def test_a_triggers_variables_keep_the_interpreter(team):
    await team.client.apply_job("a", command="#!/bin/bash\necho $A ${BASH_VERSION:+bash}")
    await team.cluster.serve(create_shell_worker("127.0.0.1:1"))
    run = await team.client.trigger("a", env={"A": "1"})
    await team.cluster.advance(1)
    assert (await team.client.get_run(run.name)).result_json["output"] == "1 bash\n"


@pytest.mark.parametrize(
    ("command", "shell", "expected"),
    [
        ("cd /data\nrm -r old", None, "several lines"),
        ("#!/usr/bin/env bash\ncd /data\nrm -r old", None, "several lines"),
        ("set -u\ngrep -e a b\nrm b", None, "several lines"),
        ("set -e\ncd /data\nrm -r old", None, None),
        ("set +e\ncd /data\nrm -r old", None, None),
        ("#!/bin/bash\nset -u -o errexit\ncd /data\nrm -r old", None, None),
        ("cd /data\nrm -r old", "/bin/bash -euo pipefail", None),
        ("# tidy\ncd /data &&\n  rm -r \\\n  old\n", None, None),
        ("psql <<EOF\nselect 1;\nEOF", None, None),
        ("#!/usr/bin/env python3\nimport os\nos.sync()", None, None),
        ("#!/bin/bash -e\ntrue", "/bin/bash", "#! line is ignored"),
        ("#!/bin/bash\ntrue", "/bin/sh", "#! line is ignored"),
        ("#!/usr/bin/env bash\ntrue", "/bin/bash -e", None),
        ("# backup.sh\n\n#!/bin/bash\nset -e\n[[ -f a ]] || rm b", None, "not the first line"),
        ("# backup.sh\n#!/bin/bash\ntrue", "/bin/bash", None),
        ("#!/bin/sh\n#!/bin/bash\ntrue", None, None),
        ("cat > a <<EOF\n#!/bin/bash\nEOF", None, None),
        ("set -e\r\ncd /data\r\nrm -r old", "/bin/bash", "carriage return"),
        ("#!/bin/sh\r\ncd /data\r\nrm -r old", None, "carriage return"),
        ("#!/bin/bash\r\nset -e\r\ncd /data\r\nrm -r old", None, None),
        ("import os\r\nos.sync()", "/usr/bin/python3", None),
    ],
)
async def test_warnings_about_a_command(team, command, shell, expected):
    keys = f"job: a, command: {json.dumps(command)}" + (f", shell: {shell}" if shell else "")
    found = applied(team, keys)
    assert [expected in line for line in found] == [True] * bool(expected)
    assert warnings(team.tocsin("job validate -f -", f"{{{keys}}}")) == found


@pytest.mark.parametrize(
    ("command", "corrected"),
    [
        ("# a\n#!/bin/bash -e\nfalse\ntrue", "#!/bin/bash -e\n# a\nfalse\ntrue"),
        ("set -e\r\nfalse\r\ntrue", "set -e\nfalse\ntrue"),
    ],
)
async def test_a_script_that_is_corrected_as_advised_stops_at_its_failure(team, command, corrected):
    keys = "job: a, max_attempts: 1, command: "
    assert applied(team, keys + json.dumps(command))
    team.tocsin("job delete a")
    assert not applied(team, keys + json.dumps(corrected))
    assert await outcome(team) == "FAILED"


async def test_a_command_that_reads_the_date_in_another_zone(team):
    tab = "30 0 * * * date +\\%F\n"
    result = team.tocsin("crontab import - --prefix a --tz Pacific/Auckland", tab)
    assert "tocsin worker shell --pass-env TZ" in result.stderr
    assert "set the variable TZ=Pacific/Auckland" in warnings(result)[0]
    create = "job create {} --cron @daily --tz Pacific/Auckland --command {}"
    for name, rest in ("a", "'date +%z' --env TZ=Pacific/Auckland"), ("b", "update"):
        assert not warnings(team.tocsin(create.format(name, rest)))
