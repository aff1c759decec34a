"""A job's name has no argument, and a line still finds its job, whichever release named it."""

import asyncio
import json
import re
import shlex
from dataclasses import replace

import pytest

from tests.support import released as releases
from tocsin import Cron, Job
from tocsin.cli._options import Settings
from tocsin.cli.doctor._work import survey_work

release, released = releases.release, releases.released

IMPORT = "crontab import root --tz UTC"
LINES = [
    "0 2 * * * mysqldump -uroot -phunter2 shop",
    "0 3 * * * PGPASSWORD=hunter2 pg_dump",
    "0 4 * * * php /srv/app/a/rather/long/path/artisan mail",
    "0 4 * * * php /srv/app/a/rather/long/path/artisan report",
    "0 4 * * * php /srv/app/a/rather/long/path/artisan report",
    "0 5 * * * /opt/tidy.sh",
    "0 6 * * * cat%hunter3",
    "0 6 * * * cat%hunter4",
]


def crontab(*lines):
    return {"root": "".join(f"{line}\n" for line in lines)}


def commands(client):
    return {job.name: json.loads(job.payload)["command"] for job in client.list_jobs()}


def job_of(client, text):
    (name,) = (name for name, command in commands(client).items() if text in command)
    return client.get_job(name)


def test_nothing_but_the_payload_has_an_argument(run, client):
    plan = run(IMPORT, crontab(*LINES)).output
    assert "hunter" not in plan
    jobs = list(client.list_jobs())
    assert len(jobs) == len(LINES)
    assert not re.search("hunter|artisan|shop", repr([replace(job, payload=b"") for job in jobs]))


def test_lines_that_differ_only_in_arguments_keep_their_jobs(run, client):
    a, b, c, d = (f"0 4 * * * php artisan {word}" for word in "abcd")
    run(IMPORT, crontab(a, b, c))
    first = commands(client)
    assert "no changes" in run(IMPORT, crontab(c, a, b)).stdout
    assert "1 created, 3 unchanged" in run(IMPORT, crontab(d, c, a, b)).stdout
    assert first.items() < commands(client).items()
    second = commands(client)
    run(f"{IMPORT} --prune", crontab(d, c))
    assert sorted(commands(client).values()) == ["php artisan c", "php artisan d"]
    assert commands(client).items() < second.items()


def test_an_edit_of_an_argument_needs_a_prune_and_takes_no_earlier_name(run, client):
    names = set()
    for password in "abc":
        files = crontab(f"0 2 * * * dump -p{password}")
        if names:
            assert "both would run" in run(IMPORT, files, code=2).stderr
        run(f"{IMPORT} --prune", files)
        assert list(commands(client).values()) == [f"dump -p{password}"]
        names |= commands(client).keys()
    assert len(names) == 3


def test_a_job_that_was_changed_by_hand_is_neither_doubled_nor_taken_by_another_line(run, client):
    line = "0 2 * * * dump a"
    run(IMPORT, crontab(line))
    name = job_of(client, "dump").name
    run(f"job update {name} --cron '0 3 * * *' --unset labels.crontab")
    run("crontab import other --tz UTC --prefix root", {"other": "0 2 * * * dump b\n"})
    assert commands(client) == {name: "dump a", f"{name}-2": "dump b"}
    assert "1 updated" in run(IMPORT, crontab(line)).stdout
    run(f"job update {name} --cron '0 3 * * *' --command 'dump c'")
    run(IMPORT, crontab(line, "0 2 * * * dump b"), code=2)


def test_files_with_one_prefix_can_run_one_program_at_the_same_time(run, client):
    files = {"a": "0 2 * * * php a\n", "b": "0 2 * * * php b\n"}
    run("crontab import a b --tz UTC --prefix web", files)
    assert sorted(commands(client).values()) == ["php a", "php b"]
    assert "no changes" in run("crontab import b a --tz UTC --prefix web").stdout


@pytest.mark.parametrize("paused", [0, 1])
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (
            ["0 2 * * * dump shop", "0 2 * * * mail ann"],
            ["0 2 * * * nice dump shop", "0 2 * * * mail ann bob"],
        ),
        (
            ["0 2 * * * php a mail", "0 2 * * * php a report"],
            ["0 2 * * * php8 a mail", "0 2 * * * php8 a report"],
        ),
        (["0 2 * * * dump", "0 14 * * * dump"], ["5 2 * * * dump", "5 14 * * * dump"]),
    ],
)
def test_an_edited_line_takes_over_its_own_pause(run, client, *, before, after, order, paused):
    client.pause_job(run(f"{IMPORT} -o name", crontab(*before)).stdout.split()[paused])
    names = run(f"{IMPORT} --prune -o name", crontab(*after[::order])).stdout.split()[::order]
    assert [client.get_job(name).paused for name in names] == [paused == 0, paused == 1]


def test_another_line_at_the_time_of_a_removed_one_does_not_take_its_pause(run, client):
    run(IMPORT, crontab("0 2 * * * /opt/bin/dump.sh >/dev/null 2>&1"))
    client.pause_job(job_of(client, "dump").name)
    run(f"{IMPORT} --prune", crontab("0 2 * * * /opt/bin/mail.sh >/dev/null 2>&1"))
    assert not job_of(client, "mail").paused


@pytest.fixture
def stored_by_release(run, client, released, tmp_path):
    """Stores the jobs of `LINES` under the names that the previous release's command gives them."""
    run(f"{IMPORT} --dry-run", crontab(*LINES))
    words = shlex.split(f"{IMPORT} --dry-run --offline -o name")
    names = releases.python(released, "-m", "tocsin", *words).split()
    for name, new in zip(names, run(f"{IMPORT} -o name").stdout.split(), strict=True):
        job = client.get_job(new)
        client.delete_job(new)
        client.apply_job(replace(job, name=name, etag=0, create_time=None))
    assert "hunter2" in names[0]
    return names


@pytest.mark.slow
def test_the_jobs_of_the_previous_release_are_found(run, client, stored_by_release):
    before = commands(client)
    assert run(f"{IMPORT} -o name").stdout.split() == stored_by_release
    assert "no changes" in run(f"{IMPORT} --prune", crontab(*LINES[::-1])).stdout
    copy = run("crontab import copy --tz UTC", {"copy": f"{LINES[0]}\n"}, code=2)
    assert "would run twice" in copy.stderr
    run(f"job update {stored_by_release[0]} --command changed --unset labels.crontab")
    assert "1 updated" in run(IMPORT).stdout
    assert commands(client) == before
    assert "1 created" in run(IMPORT, crontab("0 4 * * * php other", *LINES)).stdout


def doctor(cluster):
    return list(survey_work(Settings(open_client=lambda _: cluster.sync_client()), for_team=True))


@pytest.mark.slow
def test_doctor_names_them_without_the_secret_and_its_advice_works(
    run, cluster, client, stored_by_release
):
    client.trigger(stored_by_release[0])
    run(f"job update {stored_by_release[0]} --must-succeed-within 10m")
    asyncio.run(cluster.advance(3600))
    report = doctor(cluster)
    assert "hunter" not in repr(report)
    assert "default/root-mysqldump-***" in repr(
        [each for each in report if each.check != "secrets"]
    )
    *warnings, note = (each for each in report if each.check == "secrets")
    assert [each.subject for each in warnings] == [
        "default/root-mysqldump-***",
        "default/root-pg-dump-***",
    ]
    assert "(3 in all)" in note.message
    assert (
        stored_by_release[0]
        in run(warnings[0].message.partition("run: tocsin ")[2] + " -o name").stdout
    )

    edited = run(f"{IMPORT} --prune", crontab(*(f"{line} " for line in LINES)))
    for name in re.findall(r"^retired (\S+?):? ", edited.stderr, re.MULTILINE):
        run(f"job delete {name} --cancel-running --yes")
    assert len(commands(client)) == len(LINES)
    assert not commands(client).keys() & set(stored_by_release)
    assert not [each for each in doctor(cluster) if each.check == "secrets"]


def test_doctor_reports_a_name_whose_password_has_left_the_command(cluster, client):
    payload = Job.json(command="mysqldump -uroot shop")
    job = Job(name="root-mysqldump-uroot-phunter2-57faddca", handler="shell", payload=payload)
    client.apply_job(replace(job, labels={"crontab": "root"}, schedules=(Cron("0 2 * * *"),)))
    (found,) = (each for each in doctor(cluster) if each.check == "secrets")
    assert (found.subject, found.level) == ("default/root-mysqldump-***", "warning")
    assert "0 2 * * *" in found.message
