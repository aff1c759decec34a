"""Storing scripts: which interpreter a job gets, and the warnings about its command."""

import json
import re
import shlex
import uuid
from dataclasses import replace

import pytest

from tests.cli.test_warnings import applied, warnings
from tocsin import Job
from tocsin.v1 import job_pb2
from tocsin.workers.shell import create_shell_worker
from tocsin.workers.shell_payload import ShellPayload
from tocsin_node.service.warnings import shebangs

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
    assert not await team.client.list_warnings(kinds=["ignored_shebang"])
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
        ("cd /data\nrm -r old", None, None),
        ("cd /data\nrm -r old", "/bin/sh", None),
        ("#!/usr/bin/env bash\ncd /data\nrm -r old", None, "several lines"),
        ("#!/bin/sh\nset -u\ngrep -e a b\nrm b", None, "several lines"),
        ("#!/bin/sh\n# set -e\ncat <<EOF\na\nEOF\nrm b", None, "several lines"),
        ("#!/bin/sh\nset +e\ncd /data\nrm -r old", None, None),
        ("#!/bin/bash\nset -u -o errexit\ncd /data\nrm -r old", None, None),
        ("#!/usr/bin/env -S bash -eu\ncd /data\nrm -r old", None, None),
        ("#!/bin/sh\n# tidy\ncd /data &&\n  rm -r \\\n  old\n", None, None),
        ("#!/bin/sh\ncat <<EOF\na\nb\nEOF\n", None, None),
        ("dump shop | gzip > shop.gz", None, None),
        ("#!/bin/bash -e\ndump shop | gzip > shop.gz", None, "pipefail"),
        ("#!/bin/bash\nset -eo pipefail\ndump shop | gzip > shop.gz", None, None),
        ("#!/bin/sh\ntest -f a.gz || gzip a", None, None),
        ("export TOKEN=$(cat token)", None, "export NAME=$value"),
        ('cd /; export A=1 URL="https://`cat host`/"', None, "export NAME=$value"),
        ('#!/bin/bash -e\nf() { local -r a="$(ls)"; }', None, "local NAME=$value"),
        ("value=$(cat token); export TOKEN=$value", None, None),
        ("export A=$((1 + 2)) B='$(ls)'; echo export C=$(ls)", None, None),
        ("export TOKEN=$(cat token)", "/bin/sh", None),
        ("psql -v ON_ERROR_STOP=1 <<EOF\nselect 1;\nEOF", None, None),
        ("#!/usr/bin/env python3\nimport os\nos.sync()", None, None),
        ("#!/bin/bash -e\ntrue", "/bin/bash", "#! line is ignored"),
        ("#!/bin/bash\ntrue", "/bin/sh", "#! line is ignored"),
        ("#!/usr/bin/env bash\ntrue", "/bin/bash -e", None),
        ("# backup.sh\n\n#!/bin/bash\n[[ -f a ]] || rm b", "/bin/sh", "not the first line"),
        ("# count.py\n#!/usr/bin/python3\nprint(1)", None, "not the first line"),
        ("# backup.sh\n#!/bin/bash\ntrue", "/bin/bash", None),
        ("#!/bin/sh\n#!/bin/bash\ntrue", None, None),
        ("cat > a <<EOF\n#!/bin/bash\nEOF", None, None),
        ("#!/bin/bash\r\nset -e\r\ncd /data\r\nrm -r old", None, None),
        ("import os\r\nos.sync()", "/usr/bin/python3", None),
        ("#!.venv/bin/python\nimport os\nos.sync()", None, None),
        ("#!./bin/bash\ntrue", "/bin/sh", "#! line is ignored"),
        ("#!~/bin/bash\ntrue", None, "does not start with a path"),
        ("#!$HOME/bin/bash\ntrue", None, "does not start with a path"),
        ('#!"/my tools/bash"\ntrue', None, "does not start with a path"),
        ("#!/bin/bash # for arrays\ntrue", "/bin/bash", None),
        ("source live.env; echo $STAGE", None, None),
        ("source live.env; echo $STAGE", "/bin/sh", "shell: /bin/bash"),
        ("source live.env; echo $STAGE", "/bin/bash", None),
        ("#!/bin/sh -e\n[[ -f ready ]] || exit 0", None, "#!/bin/bash"),
        ('#!/bin/bash -e\ncd "$(dirname "$0")"', None, "its own location"),
        ('#!/bin/sh\n[ "$A" ] || A=1 exec flock -n lock "$0"', None, "#!/bin/sh -e"),
        ('#!/bin/sh -e\n[ "$A" ] || A=1 exec flock -n lock "$0"', None, None),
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
        ("# a\n#!/bin/bash -eu\n$UNSET\ntrue", "#!/bin/bash -eu\n# a\n$UNSET\ntrue"),
    ],
)
async def test_a_script_that_is_corrected_as_advised_stops_at_its_failure(team, command, corrected):
    keys = "job: a, max_attempts: 1, command: "
    assert applied(team, keys + json.dumps(command))
    team.tocsin("job delete a")
    assert not applied(team, keys + json.dumps(corrected))
    assert await outcome(team) == "FAILED"


@pytest.mark.parametrize(
    ("first", "keys"),
    [("set -e", {}), ("set -e", {"shell": "/bin/bash"}), ("#!/bin/sh\r\nset -e", {})],
)
async def test_windows_line_ends_are_refused_until_they_are_converted(team, first, keys):
    command = f"{first}\r\nfalse\r\ntrue"
    job = json.dumps({"job": "a", "max_attempts": 1, "command": command, **keys})
    assert "carriage return" in team.tocsin("job apply -f -", job, 1).stderr
    team.tocsin("job apply -f -", job.replace("\\r", ""))
    assert await outcome(team) == "FAILED"


async def test_a_command_that_reads_the_date_in_another_zone(team):
    tab = "30 0 * * * date +\\%F\n"
    result = team.tocsin("crontab import - --prefix a --tz Pacific/Auckland", tab)
    assert "tocsin worker shell --pass-env TZ" in result.stderr
    assert "set the variable TZ=Pacific/Auckland" in warnings(result)[0]
    create = "job create {} --cron @daily --tz Pacific/Auckland --command {}"
    for name, rest in ("a", "'date +%z' --env TZ=Pacific/Auckland"), ("b", "update"):
        assert not warnings(team.tocsin(create.format(name, rest)))


@pytest.mark.parametrize(
    ("line", "mark"), [("../bin/bash -e", {}), ("/bin/bash -e # strict", {"shebang": True})]
)
async def test_a_line_that_release_0_6_misread_counts_once_it_is_applied_again(team, line, mark):
    keys = {"command": f"#!{line}\n[[ a ]]", "cwd": "/bin"}
    stored = await store_as_an_older_client(team.client, Job.json(**keys, **mark))
    assert ("comment on its #! line" if mark else "is ignored") in stored.job.warnings[0]
    team.tocsin("job update a --env A=1")
    assert await counts(team) is bool(mark)
    assert await team.client.list_warnings(kinds=shebangs.KINDS)
    result = team.tocsin("job apply -f -", json.dumps({"job": "a", **keys}))
    assert ["now chooses the interpreter" in each for each in warnings(result)] == [True]
    team.tocsin("job diff -f -", team.tocsin("job export").stdout)
    assert await outcome(team) == "SUCCEEDED"


@pytest.mark.parametrize("options", ["", "--dry-run", "--dry-run --offline"])
async def test_a_crontab_import_warns_once_of_bash_syntax(team, options):
    tab = "0 1 * * * source a.env; a\nSHELL=/bin/bash\n0 2 * * * source b.env; b\n"
    result = team.tocsin(f"crontab import - --prefix a --tz UTC {options}", tab)
    (line,) = (each for each in result.stderr.splitlines() if "bash syntax" in each)
    assert ":1: warning" in line
    assert "SHELL=/bin/bash" in line


async def test_a_systemd_import_warns_of_bash_syntax(team, tmp_path):
    (tmp_path / "a.timer").write_text("[Timer]\nOnCalendar=daily\n")
    (tmp_path / "a.service").write_text("[Service]\nExecStart=/bin/sh -c \"source 'a b'; a\"\n")
    result = team.tocsin(f"import systemd {tmp_path}/a.timer --tz UTC --out {tmp_path}/jobs")
    assert ["bash -c" in each for each in warnings(result)] == [True]


async def test_stored_scripts_are_listed_by_their_mistake(team):
    commands = {
        "a": "#!/bin/sh\nsource a",
        "b": "#!/bin/bash\ncd ${0%/*}",
        "c": "#!~/sh\ntrue",
        "d": "true",
    }
    for name, command in commands.items():
        await team.client.apply_job(name, command=command)
    await store_as_an_older_client(team.client, name="e")
    groups = await team.client.list_warnings(kinds=shebangs.KINDS)
    assert {group.kind: list(group.jobs) for group in groups} == {
        "bash_syntax": ["default/a"],
        "own_location": ["default/b"],
        "unusable_shebang": ["default/c"],
        "ignored_shebang": ["default/e"],
    }
    assert len(await team.client.list_warnings(kinds=["ignored_shebang"])) == 1


@pytest.mark.parametrize(
    ("options", "is_warned"),
    [
        ("--method POST", True),
        ("--method POST --max-attempts 1 --uncounted-drains 1", True),
        ("--method POST --max-attempts 1", False),
        ("--method GET", False),
    ],
)
async def test_error_kinds_do_not_keep_a_post_from_repeating(team, options, is_warned):
    create = "job create a --url https://example.com --non-retryable request-timed-out"
    found = warnings(team.tocsin(f"{create} {options}"))
    assert ["max_attempts: 1" in each for each in found] == [True] * is_warned


@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [
        ({"command": "dump | tee copy | head -1"}, True),
        ({"command": "if dump | tee -a copy | cut -f1 | egrep -iq a; then b; fi"}, True),
        ({"command": "a=$(dump | tee copy | sed -n '1{p;q}')"}, True),
        ({"command": "dump | tee copy | awk '{ print; exit }'"}, True),
        ({"command": "a", "parts_command": "dump | tee copy | grep -m9 a"}, True),
        ({"command": "dump | tee copy | head -1", "shell": "/bin/sh"}, False),
        ({"command": "#!/bin/bash\ndump | tee copy | head -1"}, False),
        ({"command": "if zcat log.gz | grep -q a; then b; fi; dump | head -1 | tee copy"}, False),
        ({"command": 'echo "$a" | tee copy | grep -q a; printf a | tee copy | head -1'}, False),
        ({"command": "dump | tee copy | grep a; dump | tee copy | head -n -1"}, False),
        ({"command": "dump | tee copy | sort | head -1"}, False),
        ({"command": "dump | tee /dev/stderr | head -1; dump | tee -p copy | head -1"}, False),
        ({"command": "echo 'dump | tee copy | head -1'"}, False),
    ],
)
async def test_only_a_reader_that_cuts_off_a_tee_is_refused(team, keys, is_refused):
    result = team.tocsin("job apply -f -", json.dumps({"job": "a", **keys}), int(is_refused))
    assert ("tocsin.intended=early-reader" in result.stderr) is is_refused


@pytest.mark.parametrize("is_whole", [True, False])
async def test_a_cut_off_tee_works_once_it_is_rewritten_as_advised(team, tmp_path, is_whole):
    def job(tee):
        command = f"if seq 100000 | {tee} | grep -qx 7; then touch found; fi"
        return json.dumps({"job": "a", "command": command, "cwd": str(tmp_path)})

    refusal = team.tocsin("job apply -f -", job("tee copy"), 1).stderr
    addition, replacement = re.findall("`(.+?)`", refusal)
    tee = f"tee copy {addition}" if is_whole else replacement.replace("FILE", "copy")
    assert not warnings(team.tocsin("job apply -f -", job(tee)))
    assert await outcome(team) == "SUCCEEDED"
    assert (tmp_path / "found").exists()
    assert (tmp_path / "copy").read_text().endswith("\n100000\n") is is_whole


async def test_doctor_names_a_stored_command_that_cuts_off_a_tee(team, tmp_path):
    for name, command in {"a": "seq 2 | tee copy | head -1", "b": "seq 2 | head -1"}.items():
        payload = ShellPayload(command, cwd=str(tmp_path)).to_json_bytes()
        await store_as_an_older_client(team.client, payload, name)
    (group,) = await team.client.list_warnings(kinds=shebangs.KINDS)
    assert (group.kind, list(group.jobs)) == ("early_reader", ["default/a"])
    team.tocsin("job update a --env A=1")
    assert await outcome(team) == "SUCCEEDED"
    report = " ".join(team.tocsin("doctor --team").stdout.split())
    assert re.search(r"pipe tee into .*default/a", report)
