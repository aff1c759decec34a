"""Input files that do not mean what their author thinks."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tocsin._specs.job_documents import KEYS, read_what_is_good
from tocsin._specs.job_guesses import GUESSES
from tocsin.errors import Unavailable

HOLIDAYS = """\
BEGIN:VCALENDAR
VERSION:2.0
PRODID:-//example//EN
BEGIN:VEVENT
UID:1
SUMMARY:Founders day
DTSTART:20970304
DTEND:20970304
{line}
END:VEVENT
END:VCALENDAR
"""
SCRIPTS = "".join(
    f"0 3 * * * php /srv/www/public_html/shop/cron/{name}.php\n" for name in ("mail", "stock")
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("key", "advice"),
    [
        ("timeout", "did you mean attempt_timeout?"),
        ("Time-Out", "did you mean attempt_timeout?"),
        ("retries", "did you mean max_attempts?"),
        ("retires", "did you mean max_attempts?"),
        ("depends_on", "did you mean after?"),
        ("dependsOn", "did you mean after?"),
        ("schedule", "did you mean cron"),
        ("disabled", "tocsin job pause"),
        ("jobs", "write a list of jobs at the top level"),
        ("comand", "did you mean command?"),
        ("owner", "did you mean labels?"),
    ],
)
def test_a_guessed_key_gets_the_right_suggestion(key, advice):
    (fault,) = read_what_is_good({"f": f"job: a\ncommand: date\n{key}: 3"}).faults
    assert advice in fault.message


def test_no_guess_is_a_real_key():
    assert not GUESSES.keys() & KEYS


@pytest.mark.parametrize(
    ("line", "warns"),
    [
        ("command: echo order #42 done", True),
        ("command: echo größe 日本 #42", True),
        ('command: echo "order # 42"', True),
        ("command: echo order # a comment", False),
        ("command: echo order  #a comment", False),
        ("command: 'echo order #42 done'", False),
        ("command: echo order#42", False),
    ],
)
def test_a_hash_that_cuts_a_value_short_gives_a_warning(line, warns):
    read = read_what_is_good({"f": f"job: a\ndescription: größe\n{line}\n"})
    assert len(read.good) == 1
    assert [(each.line, "comment" in each.message) for each in read.warnings] == [(3, True)] * warns


@pytest.mark.parametrize("word", ["NaN", "Infinity", "-Infinity", ".inf"])
def test_a_number_that_json_lacks_gives_a_warning(word):
    text = f'{{"job": "a", "handler": "h", "args": {{"x": [{word}], "y": "{word}"}}}}'
    read = read_what_is_good({"f.json": text})
    assert json.loads(read.good[0].job.payload) == {"x": [word], "y": word}
    assert [each.path for each in read.warnings] == ["f.json, document 1, args.x[0]"]


@pytest.mark.parametrize("text", ['[{"job" "a"}]', "{'job': 'a', 'command': 'b'", "[}", "{"])
def test_a_syntax_error_in_a_json_file_is_reported_as_json(text):
    (fault,) = read_what_is_good({"f.json": text}).faults
    assert fault.message.startswith("invalid JSON")


@pytest.mark.parametrize(("cwd", "expected"), [(".", "jobs"), ("../bin", "bin"), ("/srv", "/srv")])
def test_cwd_is_relative_to_the_job_file(tocsin, client, cwd, expected):
    Path("jobs").mkdir()
    Path("jobs/a.yaml").write_text(f"{{job: a, command: ./go, cwd: {cwd}}}")
    assert tocsin("job", "validate", "-f", "jobs").exit_code == 0
    assert tocsin("job", "diff", "-f", "jobs").exit_code == 9
    (job,), _ = client.asked("apply_job")[0]
    assert json.loads(job.payload)["cwd"] == str(Path(expected).absolute())


def test_a_relative_cwd_is_refused_on_stdin(tocsin):
    done = tocsin("job", "validate", "-f", "-", stdin="{job: a, command: ./go, cwd: .}")
    assert "expected an absolute path" in done.stderr


@pytest.mark.parametrize("line", ["RRULE:", "RRULE: ", "EXDATE;VALUE=DATE:", "rdate:"])
def test_an_empty_rule_is_no_rule_and_a_dry_run_names_the_events(tocsin, line):
    Path("days.ics").write_text(HOLIDAYS.format(line=line))
    done = tocsin("calendar", "apply", "-f", "days.ics", "--tz=UTC", "--dry-run")
    assert (done.exit_code, done.stdout) == (0, "would create default/days\n")
    assert "2097-03-04  Founders day" in done.stderr


def test_a_dry_run_lists_the_rules_of_a_calendar(tocsin):
    text = "{name: a, dates: [2097-03-04], weekly: [{days: SAT}]}"
    done = tocsin("calendar", "apply", "-f", "-", "--dry-run", stdin=text)
    assert "2097-03-04" in done.stderr
    assert "SAT" in done.stderr


@pytest.mark.parametrize(
    ("rest", "warns"),
    [("? echo a", True), ("MON-FRI echo a", True), ("1-5 echo a", True), ("7z a b", False)],
)
def test_a_sixth_time_field_gives_a_warning(tocsin, rest, warns):
    options = ["--tz=UTC", "--dry-run", "--offline"]
    done = tocsin("crontab", "import", "-", *options, stdin=f"0 0 12 * * {rest}\n")
    assert done.exit_code == 0
    assert ("sixth time field" in done.stderr) == warns


def imported(tocsin, text):
    options = ["--tz=UTC", "--prefix=ann", "--prune", "-o", "name"]
    return tocsin("crontab", "import", "-", *options, stdin=text).stdout.split()


def test_similar_crontab_lines_get_names_that_differ_and_keep_them(tocsin, client):
    names = imported(tocsin, SCRIPTS)
    assert names == ["default/ann-php-75e861", "default/ann-php-75e861-2"]
    assert imported(tocsin, SCRIPTS.splitlines(keepends=True)[0]) == names[:1]
    assert list(client.jobs) == names[:1]


def test_a_crontab_job_of_an_earlier_import_keeps_its_name(tocsin, client):
    (first,) = imported(tocsin, SCRIPTS.splitlines(keepends=True)[0])
    assert first == "default/ann-php-75e861"
    assert imported(tocsin, SCRIPTS)[0] == first
    client.jobs[first] = replace(client.jobs[first], labels={})
    assert imported(tocsin, SCRIPTS)[0] == first


def test_a_crontab_dry_run_without_a_cluster_shows_the_plan_and_names_offline(tocsin, client):
    client.error = Unavailable("no node is reachable")
    done = tocsin("crontab", "import", "-", "--tz=UTC", "--dry-run", stdin=SCRIPTS)
    assert "stock.php" in done.stdout
    assert "--offline" in done.stderr


@pytest.mark.parametrize(
    ("text", "is_crontab"),
    [
        (SCRIPTS, True),
        ("# nightly\nMAILTO=ops@example.com\n*/5 * * * MON-FRI /bin/poll\n", True),
        ("@daily /bin/backup\n", True),
        ("job: a\ncron: 0 3 * * *\n", False),
        ("job: a\nhandler: h\nleese: 1m\ndescription: |\n  0 3 * * * was its line\n", False),
    ],
)
def test_a_crontab_given_as_a_job_file_gets_the_command_that_imports_it(tocsin, text, is_crontab):
    Path("my jobs").write_text(text)
    done = tocsin("job", "apply", "-f", "my jobs")
    assert done.exit_code == 2
    assert ("tocsin crontab import 'my jobs'" in done.stderr) == is_crontab
