"""Stops a timer, starts it again, and reads its state."""

from collections.abc import Mapping, Sequence
from datetime import timedelta

from tocsin._imports.handover import PAUSED_AT, Command, OldJob, OldState, output_of
from tocsin._imports.systemd.times import parse_span
from tocsin._imports.systemd.units import SearchPath, Unit

_PROPERTIES = "LoadState,ActiveState,UnitFileState,WantedBy,RequiredBy"
_DELAYS = {"AccuracySec": "1min", "RandomizedDelaySec": "0", "RandomizedOffsetSec": "0"}
_TOUCH_USER_STAMP = 'touch -c -d "$1" "${XDG_DATA_HOME:-$HOME/.local/share}/systemd/timers/$2"'


def stop_command(name: str, search: SearchPath) -> Command:
    """`disable` leaves a link that a vendor installed, so such a timer is masked."""
    verb = "mask" if name in search.enabled_by_vendor else "disable"
    return [*_systemctl(search.is_user), verb, "--now", name]


def old_job(timer: Unit, search: SearchPath) -> OldJob:
    """Raises Refusal if a delay is malformed."""
    name, systemctl = timer.name, _systemctl(search.is_user)
    back: list[Command] = []
    if any(each.is_true for each in timer.all("Timer", "Persistent")):
        # A persistent timer makes up for the times since its stamp file was last changed.
        if search.is_user:
            back.append(["sh", "-c", _TOUCH_USER_STAMP, "sh", PAUSED_AT, f"stamp-{name}"])
        else:
            back.append(["touch", "-c", "-d", PAUSED_AT, f"/var/lib/systemd/timers/stamp-{name}"])
    if name in search.enabled_by_vendor:
        back.append([*systemctl, "unmask", name])
    else:
        file = timer.files[0]
        if file.is_symlink() and file.name == name and file.readlink().is_absolute():
            back.append([*systemctl, "link", str(file.readlink())])  # `disable` removes this link.
        if any(each.section == "Install" for each in timer.settings):
            back.append([*systemctl, "enable", name])
        elif name in search.enabled:
            back.append([*systemctl, "add-wants", "timers.target", name])
    delays = (parse_span(timer.value("Timer", key, usual)) for key, usual in _DELAYS.items())
    return OldJob(
        stop=[stop_command(name, search)],
        back=[*back, [*systemctl, "start", name]],
        probe={"timer": name, "manager": "user" if search.is_user else "system"},
        delay=sum((min(each, timedelta(days=1)) for each in delays if each), timedelta(seconds=5)),
    )


def probe(jobs: Sequence[Mapping[str, str]]) -> list[OldState]:
    """Asks this host's service manager. Raises ProbeError."""
    return [_state(job.get("timer", ""), is_user=job.get("manager") == "user") for job in jobs]


def _state(name: str, *, is_user: bool) -> OldState:
    output = output_of([*_systemctl(is_user), "show", f"--property={_PROPERTIES}", "--", name])
    shown = dict(line.partition("=")[::2] for line in output.splitlines())
    load, active = shown.get("LoadState"), shown.get("ActiveState")
    if active in ("active", "activating", "reloading"):
        return OldState(True, f"{name} is active")
    if load == "not-found":
        return OldState(None, f"{name} is not installed here; run this on its host")
    if active not in ("inactive", "failed") or load not in ("loaded", "masked"):
        return OldState(None, f"systemctl did not report whether {name} is stopped")
    wanted = shown.get("WantedBy") or shown.get("RequiredBy")
    if load != "masked" and (wanted or shown.get("UnitFileState") == "enabled"):
        return OldState(None, f"{name} is stopped, but can start again with the host")
    return OldState(False, f"{name} is stopped")


def _systemctl(is_user: bool) -> list[str]:
    return ["systemctl", "--user"] if is_user else ["systemctl"]
