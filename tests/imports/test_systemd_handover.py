"""Installed timers: where their settings are found, and their handover to Tocsin and back."""

import asyncio
import json
import os
import subprocess
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner

from tests.imports.test_systemd import SERVICE, TIMER, load, one
from tests.support.imports import findings
from tocsin import Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

__all__ = ["load", "one"]

ETC, LIB, HOME = "etc/systemd/system", "lib/systemd/system", ".config/systemd/user"


def installed(folder, *names, timer=TIMER):
    files = {f"{folder}/timers.target.wants/{name}.timer": "" for name in names}
    files |= {f"{folder}/{name}.timer": timer for name in names}
    return files | {f"{folder}/{name}.service": SERVICE for name in names}


def test_a_disabled_user_timer_is_paused(load):
    files = installed(HOME, "on", "off")
    del files[f"{HOME}/timers.target.wants/off.timer"]
    assert [each.job.get("paused") for each in load(files, HOME)] == [True, None]


@pytest.mark.parametrize("folder", ["etc/systemd/system.control", "run/systemd/generator.late"])
def test_limits_in_any_of_systemds_folders_are_refused(load, folder):
    limit = {f"{folder}/a.service.d/50.conf": "[Service]\nMemoryMax=1G\n"}
    assert "MemoryMax=1G" in findings(load(installed(ETC, "a") | limit, ETC)[0], "refused")


@pytest.mark.parametrize(
    ("line", "verdict"),
    [
        ("ConditionVirtualization=!container", "different"),
        ("Requires=a.service network-online.target", "different"),
        ("Requires=b.service", "refused"),
    ],
)
def test_a_timers_own_requirements(one, line, verdict):
    imported = one(f"[Unit]\n{line}\n{TIMER}", systemctl=True)
    assert (imported.verdict, line in findings(imported, verdict)) == (verdict, True)


def test_fedoras_default_is_a_difference(one):
    assert one(service=f"{SERVICE}TimeoutStopFailureMode=abort\n").verdict == "different"


def test_a_delay_after_each_run_becomes_a_fixed_delay(one):
    imported = one("[Timer]\nOnBootSec=5min\nOnUnitInactiveSec=10min\nRandomizedDelaySec=9\n")
    assert (imported.verdict, imported.job["fixed_delay"]) == ("different", "10m")
    assert imported.job.keys().isdisjoint(("schedules", "jitter"))


@pytest.fixture
def programs(tmp_path, monkeypatch):
    """Stand-ins that log their arguments. `systemctl show` prints the file `state`."""
    (tmp_path / "bin").mkdir()
    log = 'printf "%s\\n" "${0##*/} $*" >> log'
    for name, text in {
        "systemctl": f'if [ "$1" = show ]; then cat state; else {log}; fi',
        "touch": log,
        "tocsin": '[ "$2" = check ] || cat paused',
    }.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")

    def script(name, *arguments):
        (tmp_path / "log").write_text("")
        command = ["sh", f"imported/.handover/systemd/{name}", *arguments]
        subprocess.run(command, cwd=tmp_path, check=True, timeout=60)
        return (tmp_path / "log").read_text().splitlines()

    return script


def test_the_scripts_stop_by_deadline_and_go_back_without_a_repeat(run, programs, tmp_path):
    files = installed(LIB, "a", timer="[Timer]\nOnCalendar=3:00\nPersistent=true\n")
    files |= installed(ETC, "b\\x2d", timer=f"{TIMER}[Install]\nWantedBy=timers.target\n")
    run(f"import systemd {LIB} --tz UTC --start 2090-01-01T00:00Z", files)
    run(f"import systemd {ETC} --tz UTC --start 2090-01-01T00:00Z")
    stop = (tmp_path / "imported/.handover/systemd/stop.sh").read_text()
    assert "2089-12-31T03:01:05Z" in stop
    assert programs("stop.sh", "--now") == [
        "systemctl disable --now b\\x2d.timer",
        "systemctl mask --now a.timer",
    ]
    (tmp_path / "paused").write_text("default/b-x2d FIRST\ndefault/a SECOND\n")
    assert programs("back.sh") == [
        "systemctl enable b\\x2d.timer",
        "systemctl start b\\x2d.timer",
        "touch -c -d SECOND /var/lib/systemd/timers/stamp-a.timer",
        "systemctl unmask a.timer",
        "systemctl start a.timer",
    ]


@pytest.mark.slow
async def test_the_check_confirms_only_what_it_can_see(run, programs, tmp_path):
    async def tocsin(command):
        settings = Settings(open_client=lambda _: cluster.sync_client())
        return await asyncio.to_thread(CliRunner().invoke, cli, command.split(), obj=settings)

    async def check(state, options=""):
        lines = "LoadState={}\nActiveState={}\nUnitFileState={}\n".format(*state.split())
        (tmp_path / "state").write_text(lines)
        done = await tocsin(f"import check -o json {options}")
        result = json.loads(done.stdout)["jobs"][0]["result"]
        assert done.exit_code == (0 if result == "ok" else 9)
        return result

    on, off = "loaded active enabled", "loaded inactive disabled"
    run(f"import systemd {ETC} --tz UTC", installed(ETC, "a"))
    async with Cluster.embedded() as cluster:
        assert (await check(on), await check(off)) == ("old", "neither")
        await tocsin("job apply -f imported")
        assert (await check(on), await check(off)) == ("both", "neither")
        worker = Worker()
        worker.add_handler("shell", lambda context, **_: None)
        await cluster.serve(worker)
        assert (await check(off), await check(off, "--back")) == ("ok", "tocsin")
        for state in ("loaded inactive enabled", "not-found inactive -"):
            assert await check(state) == "unknown"
        await cluster.client.pause_queue("default")
        assert await check(off) == "neither"
        await cluster.client.resume_queue("default")
        await cluster.advance(datetime(2027, 1, 2, 5, tzinfo=UTC))
        name, time = (await tocsin("import pause default/a")).stdout.split()
        assert (name, time[:10]) == ("default/a", "2027-01-02")
        assert await check(on, "--back") == "ok"
