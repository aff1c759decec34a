"""Translates the service that a timer starts into a shell job."""

import re
import shlex
from datetime import timedelta

from tocsin._imports.report import LONGEST_ATTEMPT, Imported, Refusal
from tocsin._imports.systemd.commands import expand, shell_command, split_words
from tocsin._imports.systemd.times import parse_span
from tocsin._imports.systemd.units import Setting, Unit
from tocsin._scripts import PLAIN_SHELL
from tocsin._specs.times import parse_duration, shown_duration
from tocsin.workers.shell_payload import ENV_NAME, KILL_GRACE_MAX_S

SYSTEMD_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

_COMMANDS = ("ExecStartPre", "ExecStart", "ExecStartPost")
_REMOVE = "remove it, or pass --systemctl to let systemd run the service"
# Settings that can be left out without removing a protection or changing what the command does.
_NOT_APPLIED = {
    r"After|Before|Conflicts|DefaultDependencies|PartOf": "jobs are not ordered against units",
    r"Wants": "that unit is not started; enable it on the workers' hosts",
    r"OnFailure|OnSuccess": "that unit is not started; use `after` or `tocsin notification`",
    r"Nice|(IO|CPU)(Scheduling\w+|Weight)": "the command has the worker's priority",
    r"Syslog\w+|LogLevelMax": "output goes to the run's log",
    r"TimeoutStopFailureMode": "a command that does not stop is killed, without a core dump",
    r"Restart\w+|StartLimit\w+": "set retries with `max_attempts` and `retry_initial`",
}


def common_setting(setting: Setting, imported: Imported) -> bool:
    """Reports a setting that means the same in timers and services. False if it is not one."""
    if setting.section == "Install":
        imported.same(str(setting), "only used to enable the unit")
    elif setting.section.startswith("X-") or setting.key.startswith("X-"):
        imported.same(setting.key, "systemd ignores it too")
    elif setting.section == "Unit" and setting.key in ("Description", "Documentation"):
        imported.same(str(setting), "no effect on runs")
    else:
        how = [how for keys, how in _NOT_APPLIED.items() if re.fullmatch(keys, setting.key)]
        if not how:
            return False
        imported.different(str(setting), f"not applied: {how[0]}")
    return True


def start_with_systemctl(service: Unit, imported: Imported, *, is_user: bool) -> None:
    """Makes the job start the service, so that systemd still applies all of its settings."""
    if is_user:
        raise Refusal("--systemctl cannot reach a user's service manager; import without it")
    imported.job |= {
        "command": f"systemctl start --wait {shlex.quote(service.name)}",
        "shell": PLAIN_SHELL,
        "user": "root",
        "attempt_timeout": LONGEST_ATTEMPT,
    }
    imported.different(
        service.name,
        "systemd runs it, so it must be installed on the workers' hosts; its output stays in the "
        "journal, and cancelling the run does not stop it",
    )
    for setting in service.settings:
        if setting.key == "RemainAfterExit" and setting.is_true:
            imported.refuse(str(setting), "the service never ends, so it runs only once; remove it")
        else:
            imported.same(setting.key, "systemd applies it")


class Service:
    """Makes the job run the service's commands itself."""

    def __init__(self, unit: Unit, imported: Imported, *, is_user: bool) -> None:
        self._unit = unit
        self._imported = imported
        self._job = imported.job
        self._is_oneshot = unit.value("Service", "Type") == "oneshot"
        self._is_root = not is_user and unit.value("Service", "User", "root") in ("root", "0")
        self._is_user = is_user
        self._env = {"PATH": SYSTEMD_PATH}
        self._commands: dict[str, list[str]] = {key: [] for key in ("UMask", *_COMMANDS)}

    def translate(self) -> None:
        self._job |= {"command": "", "shell": PLAIN_SHELL, "env": self._env}
        if not self._is_user:
            self._job |= {"user": "root", "cwd": "/"}
        self._job |= {"background": "kill", "kill_grace": "90s", "attempt_timeout": LONGEST_ATTEMPT}
        # Commands come last, because they can use variables that are set below them.
        for setting in sorted(self._unit.settings, key=lambda each: each.key in _COMMANDS):
            # Unknown settings and variables may hold secrets.
            secret = re.search("Environment$|Credential|InputText|InputData", setting.key)
            shown = setting.key if secret else str(setting)
            try:
                if not common_setting(setting, self._imported):
                    self._setting(setting, shown)
            except Refusal as refusal:
                self._imported.refuse(shown, str(refusal))
        count = len(self._unit.all("Service", "ExecStart"))
        if count == 0 or (count > 1 and not self._is_oneshot):
            raise Refusal("a service needs one ExecStart, or several with Type=oneshot; correct it")
        self._job["command"] = " &&\n".join(c for each in self._commands.values() for c in each)
        if self._is_user:
            self._imported.different(
                "user service", "it runs as the worker's user, without that user's session"
            )

    def _setting(self, setting: Setting, shown: str) -> None:
        key = setting.key if setting.section == "Service" else ""
        if key in _COMMANDS:
            self._command(setting)
        elif key in ("TimeoutSec", "TimeoutStartSec", "TimeoutStopSec", "RuntimeMaxSec"):
            self._timeout(setting)
        elif key == "Environment":
            self._environment(setting.value)
        elif key == "EnvironmentFile":
            raise Refusal(
                "the file is not read; move its variables to Environment and its secrets to the "
                "job's `secret_env`, or pass --systemctl"
            )
        elif key in ("StandardOutput", "StandardError") and ":" not in setting.value:
            self._imported.different(shown, "output goes to the run's log")
        elif key == "Restart" and setting.value != "no":
            self._imported.different(shown, "there is one attempt; raise `max_attempts` to retry")
        elif key == "Group" and setting.value == self._unit.value("Service", "User", "root"):
            self._imported.different(shown, "the command has its user's primary group")
        elif key and (became := self._exact(key, expand(setting.value, self._unit.name))):
            self._imported.same(shown, became)
        else:
            raise Refusal(f"it has no equivalent; {_REMOVE}")

    def _exact(self, key: str, value: str) -> str:
        """Applies a setting that has an exact equivalent and returns that. Otherwise empty."""
        match key, value:
            case "Type", "oneshot" | "simple" | "exec" | "idle":
                return "the run ends when the command exits"
            case (
                ("Restart", "no")
                | ("RemainAfterExit", "no" | "false")
                | (
                    "StandardInput",
                    "null",
                )
                | ("KillMode", "control-group")
            ):
                return "the default"
            case "KillMode", "process":
                self._job["background"] = "leave"
                return "background: leave"
            case "User", _ if self._is_root or not value.isdecimal():
                self._job["user"] = "root" if self._is_root else value
                return f"user: {self._job['user']}"
            case "WorkingDirectory", "~":
                self._job.pop("cwd", None)
                return "the user's home"
            case "WorkingDirectory", _ if value.startswith("/"):
                self._job["cwd"] = value
                return f"cwd: {value}"
            case "UMask", _ if re.fullmatch("0?[0-7]{1,3}", value):
                self._commands["UMask"] = [f"umask {value}"]
                return f"umask {value}"
        return ""

    def _environment(self, value: str) -> None:
        for word in split_words(value):
            name, equals, text = expand(word, self._unit.name).partition("=")
            if not equals or not ENV_NAME.fullmatch(name):
                raise Refusal("expected NAME=value; quote an assignment that contains blanks")
            self._env[name] = text
            self._imported.same(f"Environment={name}", "env")

    def _command(self, setting: Setting) -> None:
        if setting.key == "ExecStartPost" and not self._is_oneshot:
            raise Refusal(f"it runs beside the main command unless Type=oneshot; {_REMOVE}")
        command = shell_command(setting.value, self._unit.name, self._env, is_root=self._is_root)
        self._commands[setting.key].append(command)
        if command.removeprefix("{ ").startswith("env ") and self._env["PATH"] != SYSTEMD_PATH:
            self._imported.different(
                str(setting), "the program is looked up in the job's PATH, not systemd's own"
            )
        else:
            self._imported.same(str(setting), "command")

    def _timeout(self, setting: Setting) -> None:
        span, shown = parse_span(setting.value), str(setting)
        if setting.key in ("TimeoutSec", "TimeoutStopSec"):
            longest = timedelta(seconds=KILL_GRACE_MAX_S)
            self._limit(shown, "kill_grace", span, longest)
        if setting.key == "TimeoutStopSec":
            return
        if (setting.key == "RuntimeMaxSec") == self._is_oneshot:
            self._imported.different(shown, "not applied: it does not limit this Type's command")
            return
        self._limit(shown, "attempt_timeout", span, parse_duration(LONGEST_ATTEMPT))
        if span and sum(each.key in _COMMANDS for each in self._unit.settings) > 1:
            self._imported.different(shown, "it limits all commands together")

    def _limit(self, shown: str, key: str, span: timedelta | None, longest: timedelta) -> None:
        """Zero means no limit to systemd."""
        self._job[key] = shown_duration(min(span or longest, longest))
        if span and span <= longest:
            self._imported.same(shown, f"{key}: {self._job[key]}")
        else:
            self._imported.different(shown, f"{key}: {self._job[key]}, the longest possible")
