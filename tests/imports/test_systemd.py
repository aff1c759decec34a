"""What timers and their services become."""

import json
import os
import random
import subprocess
import sys

import pytest

from tests.support.imports import NOW, findings, job_of
from tocsin._imports.systemd.timer import import_timers

TIMER = "[Timer]\nOnCalendar=daily\n"
SERVICE = "[Service]\nType=oneshot\nExecStart=/bin/true\n"


@pytest.fixture
def load(tmp_path):
    def load(files, path=".", **options):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(text if isinstance(text, bytes) else text.encode())
        return import_timers([str(tmp_path / path)], zone="UTC", now=NOW, **options)

    return load


@pytest.fixture
def one(load):
    def one(timer=TIMER, service=SERVICE, **options):
        (imported,) = load({"a.timer": timer, "a.service": service}, **options)
        return imported

    return one


def crons(imported):
    return [each["cron"] for each in imported.job["schedules"]]


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        ("weekly", ["0 0 * * MON"]),
        ("Mon..Fri 9:30", ["30 9 * * MON-FRI"]),
        ("*:0/15", ["*/15 * * * *"]),
        ("*:*:30.000", ["30 * * * * *"]),
        ("*-*~1,3 6:00", ["0 6 L * *", "0 6 L-2 * *"]),
        ("Mon *-*-1..7", ["0 0 * * MON#1"]),
        ("Fri *-05~07/1", ["0 0 * 5 5L"]),
    ],
)
def test_calendar_events_become_cron(one, event, expected):
    imported = one(f"[Timer]\nOnCalendar={event}\n")
    assert (crons(imported), imported.verdict) == (expected, "same")
    assert len(job_of(imported).schedules) == len(expected)


def test_years_become_bounds_in_the_events_zone(one):
    (schedule,) = one("[Timer]\nOnCalendar=2020,2030-01-01 Asia/Tokyo\n").job["schedules"]
    assert (schedule["start"], schedule["end"]) == ("2029-12-31T15:00:00Z", "2030-12-31T14:59:59Z")


@pytest.mark.parametrize(
    ("line", "verdict", "keys"),
    [
        ("AccuracySec=1h", "same", {"misfire": "skip", "overlap": "queue_one", "max_attempts": 1}),
        ("Persistent=yes", "same", {"misfire": "latest"}),
        ("DeferReactivation=true", "same", {"overlap": "skip"}),
        ("RandomizedDelaySec=1h 30min", "different", {"jitter": "1h30m"}),
        ("OnBootSec=5min", "different", {}),
        ("OnCalendar=*:0/7", "different", {}),
        ("OnCalendar=\nOnUnitActiveSec=1M", "different", {"schedules": [{"every": "30d10h30m"}]}),
        ("OnCalendar=\nOnUnitActiveSec=90", "different", {"schedules": [{"every": "1m30s"}]}),
        ("OnCalendar=\nOnBootSec=5min", "refused", {}),
        ("OnUnitInactiveSec=1h", "refused", {}),
        ("OnCalendar=\nOnUnitInactiveSec=1h", "different", {"fixed_delay": "1h"}),
        ("OnCalendar=\nOnUnitInactiveSec=0", "refused", {}),
        ("OnCalendar=Fri *-*-13", "refused", {}),
        ("OnCalendar=*:*:0.5", "refused", {}),
        ("OnCalendar=2020-01-01", "refused", {}),
        ("OnCalendar=*-*~1..20", "refused", {}),
        ("OnCalendar=daily CEST", "refused", {}),
        ("RandomizedDelaySec=2d", "refused", {}),
        ("Persistant=true", "refused", {}),
    ],
)
def test_each_timer_setting_gets_a_verdict(one, line, verdict, keys):
    imported = one(f"{TIMER}{line}\n")
    assert line.split("\n")[-1] in findings(imported, verdict)
    assert imported.verdict == verdict
    assert keys.items() <= imported.job.items()


@pytest.mark.parametrize(
    ("line", "verdict", "keys"),
    [
        ("Restart=no", "same", {"user": "root", "cwd": "/", "background": "kill"}),
        ("User=www-data", "same", {"user": "www-data"}),
        ("WorkingDirectory=/srv/%p", "same", {"cwd": "/srv/a"}),
        ("TimeoutSec=5min", "same", {"attempt_timeout": "5m", "kill_grace": "5m"}),
        ("UMask=0077", "same", {"command": "umask 0077 &&\n/bin/true"}),
        ("TimeoutStartSec=infinity", "different", {"attempt_timeout": "31d"}),
        ("Nice=19", "different", {}),
        ("Restart=on-failure", "different", {"max_attempts": 1}),
        ("ProtectSystem=strict", "refused", {}),
        ("EnvironmentFile=-/etc/default/a", "refused", {}),
        ("StandardOutput=append:/var/log/a", "refused", {}),
        ("Type=forking", "refused", {}),
        ("Group=adm", "refused", {}),
        ("ExecStopPost=/bin/true", "refused", {}),
        ("ExecStart=/bin/a %H", "refused", {}),
        ("ExecStart=/bin/a $UNSET", "refused", {}),
        ("ExecStart=/bin/a ; /bin/b", "refused", {}),
        ("ExecStart=/bin/a 'open", "refused", {}),
        ("ExecStart=@/bin/a b", "refused", {}),
    ],
)
def test_each_service_setting_gets_a_verdict(one, line, verdict, keys):
    imported = one(service=f"{SERVICE}{line}\n")
    assert any(each.startswith(line.partition("=")[0]) for each in findings(imported, verdict))
    assert imported.verdict == verdict
    assert keys.items() <= imported.job.items()


def test_systemctl_keeps_the_sandbox(one):
    imported = one(service=SERVICE + "ProtectSystem=strict\n", systemctl=True)
    assert imported.job["command"] == "systemctl start --wait a.service"
    assert "ProtectSystem" in findings(imported, "same")


def test_the_command_gets_the_arguments_that_systemd_passes_and_the_import_runs_nothing(
    one, tmp_path
):
    show = f'{sys.executable} -c "import json, sys; print(json.dumps(sys.argv[1:]))"'
    imported = one(
        service=f"""[Service]
Type=oneshot
ExecStart={show} $TWO ${{TWO}} x$TWO $$ "a; b" \\; * > `id` 100%% %n "" \\x41\\sb 'it"s'
ExecStartPre=-false
ExecStartPre=touch {tmp_path}/ran
ExecStartPost=:{show} $TWO
Environment="TWO=one two" SECRET=hunter2
"""
    )
    assert not (tmp_path / "ran").exists()
    assert "hunter2" not in str(imported.findings)
    payload = json.loads(job_of(imported).payload)
    output = subprocess.check_output(
        ["/bin/sh", "-c", payload["command"]], env=payload["env"], cwd=tmp_path
    )
    first, second = map(json.loads, output.splitlines())
    assert first[:7] == ["one", "two", "one two", "x$TWO", "$", "a; b", ";"]
    assert first[7:] == ["*", ">", "`id`", "100%", "a.service", "", "A b", 'it"s']
    assert second == ["$TWO"]
    assert (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    "saved",
    [
        str.encode,
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: text.rstrip().encode("utf-8-sig"),
    ],
)
def test_continuation_lines_in_any_encoding(one, saved):
    service = "; note\n[Service]\n  ExecStart = /bin/a \\\n# skipped \\\n  --b \\\n  --c\n"
    imported = one(saved(TIMER), saved(service))
    assert (imported.job["command"], imported.verdict) == ("/bin/a --b --c", "same")


def test_only_comments_may_have_bytes_that_are_not_utf_8(one):
    imported = one(TIMER, b"; t\xe4glich\n[Service]\nExecStart=/bin/a\n")
    assert imported.job["command"] == "/bin/a"
    (detail,) = findings(one(TIMER, b"[Service]\nExecStart=/bin/\xe4\n"), "refused").values()
    assert "line 2 is not UTF-8" in detail


def test_drop_ins_and_templates_of_an_installed_system(load, tmp_path):
    etc, lib = "etc/systemd/system", "usr/lib/systemd/system"
    files = {
        f"{lib}/db-dump@.timer": TIMER + "OnUnitActiveSec=1h\n",
        f"{lib}/db-dump@.service": "[Service]\nExecStart=/bin/old\n",
        f"{lib}/db-dump@.timer.d/10-time.conf": "[Timer]\nOnCalendar=minutely\n",
        f"{etc}/db-dump@.timer.d/10-time.conf": "[Timer]\nOnCalendar=\nOnCalendar=3:00\n",
        f"{etc}/db-dump@.timer.d/10-time.conf.bak": "[Timer]\nOnCalendar=hourly\n",
        f"{etc}/db-dump@15-main.service.d/b.conf": "[Service]\nExecStart=\nExecStart=/a %i %I\n",
        f"{etc}/db-.service.d/a.conf": "[Service]\nUser=postgres\nExecStart=/bin/replaced\n",
        f"{etc}/timers.target.wants/db-dump@15-main.timer": "",
        f"{lib}/idle.timer": TIMER,
        f"{lib}/idle.service": SERVICE,
        f"{lib}/masked.timer": TIMER,
        f"{lib}/masked.service": SERVICE,
    }
    (tmp_path / etc).mkdir(parents=True)
    (tmp_path / etc / "masked.timer").symlink_to(os.devnull)
    dump, idle, masked = load(files, lib)
    assert (dump.name, dump.verdict, crons(dump)) == ("db-dump@15-main", "same", ["0 3 * * *"])
    assert (dump.job["command"], dump.job["user"]) == ("/a 15-main 15/main", "postgres")
    assert ("paused" in dump.job, idle.job["paused"]) == (False, True)
    assert "masked" in findings(masked, "refused")["masked.timer"]
    assert load({}, etc)[0].job == dump.job


@pytest.mark.parametrize(
    "timer",
    [TIMER + "#" * 2**20, TIMER + "A=b\n" * 200_000, "[Timer]\nOnCalendar=" + "1," * 400_000],
    ids=["bytes", "settings", "value"],
)
def test_oversized_units_are_refused(one, timer):
    (detail,) = findings(one(timer), "refused").values()
    assert "limit" in detail


def test_a_pipe_is_not_opened(load, tmp_path):
    os.mkfifo(tmp_path / "a.service")
    (imported,) = load({"a.timer": TIMER})
    assert "not a regular file" in findings(imported, "refused")["a.timer"]


@pytest.mark.slow
def test_damaged_units_are_imported_or_refused(run, tmp_path):
    seed = int(os.environ.get("SEED", "1"))
    print("SEED", seed)
    rng = random.Random(seed)
    timer = (
        "[Unit]\nDescription=a %i\n[Timer]\nOnCalendar=Mon,Fri 2030..2031-1/2-1..7 2:0/5:1 UTC\n"
        "OnCalendar=*-*~3\nOnCalendar=@1999999999\nOnUnitActiveSec=1h\nRandomizedDelaySec=1.5m\n"
    )
    service = (
        "[Service]\nEnvironment='A=b c'\nExecStart=-/bin/a \\\n $A ${A} \\x41 %I\nUser=a\n"
        "TimeoutSec=9\nWorkingDirectory=/a\nRemainAfterExit=no\n"
    )
    pieces = [*"\\\"'$%{}@~-,./:*=[]# \t\n\r\0\x1b\x85\u2028é٣09", "..", "9" * 30, "\\000", "\\x"]
    for number in range(400):
        texts = [timer, service]
        for _ in range(rng.randint(1, 3)):
            which = rng.randrange(2)
            at = rng.randrange(len(texts[which]))
            after = texts[which][at + rng.randrange(3) :]
            texts[which] = texts[which][:at] + rng.choice(pieces) + after
        (tmp_path / f"a{number}.timer").write_text(texts[0])
        (tmp_path / f"a{number}.service").write_text(texts[1])
    for option in ("", "--systemctl"):
        done = run(
            f"import systemd . --tz Europe/Berlin --partial -o json --out out{option} {option}"
        )
        jobs = json.loads(done.stdout)["jobs"]
        assert (len(jobs), {job["verdict"] for job in jobs}) == (400, {"different", "refused"})
        run(f"job validate -f out{option}")
