"""Finds unit files and their drop-ins, and reads their settings, as systemd.unit(5) describes."""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tocsin._imports.report import Refusal
from tocsin._input.files import INVALID_BYTE, MIB, FileError, folder_entries, read_text

UNIT_CHARS_MAX = MIB  # of a unit with its drop-ins
SETTINGS_MAX = 1_000  # likewise
LINE_CHARS_MAX = 32_000  # with its continuation lines
UNIT_NAME = re.compile(r"[A-Za-z0-9:_.\\][A-Za-z0-9:_.\\@-]{0,240}\.(timer|service)")

# Highest priority first.
_SYSTEM_FOLDERS = (
    "/etc/systemd/system.control",
    "/run/systemd/system.control",
    "/run/systemd/transient",
    "/run/systemd/generator.early",
    "/etc/systemd/system",
    "/etc/systemd/system.attached",
    "/run/systemd/system",
    "/run/systemd/system.attached",
    "/run/systemd/generator",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
    "/run/systemd/generator.late",
)
_HOME_FOLDERS = (
    "/.config/systemd/user.control",
    "/.config/systemd/user",
    "/.local/share/systemd/user",
)
# `systemctl disable` removes links only from these.
_CONFIG_FOLDERS = ("/etc/systemd/system", "/.config/systemd/user")
# Settings that accumulate. For the others, the last value counts.
_LISTS = re.compile(
    r"On(Calendar|\w+Sec|Failure|Success)|Exec\w+|Environment\w*|Condition\w+|Assert\w+"
)
# An empty value does not clear these.
_DEPENDENCIES = frozenset({"After", "Before", "Wants", "Requires", "Requisite", "BindsTo"})
TRIGGER = re.compile(r"On(Calendar|\w+Sec)")


@dataclass(frozen=True)
class Setting:
    section: str
    key: str
    value: str

    def __str__(self) -> str:
        return f"{self.key}={self.value}"

    @property
    def is_true(self) -> bool:
        """Raises Refusal if the value is not a boolean."""
        if self.value.lower() in ("1", "yes", "y", "true", "t", "on"):
            return True
        if self.value.lower() in ("0", "no", "n", "false", "f", "off"):
            return False
        raise Refusal("it is not a boolean; write true or false")


@dataclass(frozen=True)
class Unit:
    """A unit's effective settings, in order, after its drop-ins."""

    name: str
    files: list[Path]
    settings: list[Setting]

    def all(self, section: str, key: str) -> list[Setting]:
        return [each for each in self.settings if (each.section, each.key) == (section, key)]

    def value(self, section: str, key: str, default: str = "") -> str:
        found = self.all(section, key)
        return found[-1].value if found else default


class SearchPath:
    """The folders in which a timer's service and drop-ins are looked up.

    For one of systemd's own system folders, these are all of them, under the same root. The same
    holds for those in a user's home. For any other folder, only itself.
    """

    def __init__(self, folder: Path) -> None:
        absolute = os.path.abspath(folder)
        group = _HOME_FOLDERS if absolute.endswith(_HOME_FOLDERS) else _SYSTEM_FOLDERS
        known = next((each for each in group if absolute.endswith(each)), "")
        self.is_installed = bool(known)
        self.is_user = absolute.endswith(("/systemd/user", "/systemd/user.control"))
        self._root = absolute.removesuffix(known)
        self.folders = [Path(self._root + each) for each in group] if known else [folder]

    @cached_property
    def enabled(self) -> set[str]:
        """The names of the units that another unit wants or requires."""
        return _wanted(self.folders)

    @cached_property
    def enabled_by_vendor(self) -> set[str]:
        """Those of them that `systemctl disable` does not disable."""
        others = [each for each in self.folders if not str(each).endswith(_CONFIG_FOLDERS)]
        return _wanted(others) if self.is_installed else set()

    def find(self, name: str) -> Path | None:
        """The file of a unit, or else of its template."""
        paths = (folder / each for each in _with_template(name) for folder in self.folders)
        return next((path for path in paths if os.path.lexists(path)), None)

    def load(self, name: str) -> Unit:
        """Raises Refusal if the unit is missing, masked or malformed."""
        path = self.find(name)
        if path is None:
            raise Refusal(f"{name} was not found; put it in the timer's directory")
        files = [path, *self._drop_ins(name)]
        settings: list[Setting] = []
        size = 0
        for file in files:
            text = self._read(file)
            if file is path and not text:
                raise Refusal(f"{path} is masked or empty, so systemd does not run it")
            size += len(text)
            for setting in _parse(text, file):
                settings.append(setting)
                if len(settings) > SETTINGS_MAX or size > UNIT_CHARS_MAX:
                    raise Refusal(
                        f"{name} is too large; the limits are {SETTINGS_MAX} settings and 1 MiB"
                    )
        return Unit(name, files, _effective(settings))

    def _read(self, path: Path) -> str:
        if os.path.realpath(path) == os.devnull:
            return ""
        if self.is_installed and path.is_symlink() and (target := path.readlink()).is_absolute():
            # In a copy of a host's files, an absolute link means a file of that host.
            inside = os.path.lexists(f"{self._root}{target}")
            path = Path(f"{self._root}{target}") if inside else path
        if not os.path.isfile(path):
            raise Refusal(f"{path} is not a regular file; replace it with the unit's text")
        try:
            return read_text(path, "a unit file", UNIT_CHARS_MAX)
        except FileError as error:
            raise Refusal(str(error)) from error

    def _drop_ins(self, name: str) -> list[Path]:
        """Sorted by file name. Of files with one name, only that with the highest priority."""
        stem, _, kind = name.rpartition(".")
        plain = stem.partition("@")[0]
        prefixes = [f"{plain[: n + 1]}.{kind}" for n, char in enumerate(plain) if char == "-"]
        chosen: dict[str, Path] = {}
        for names in ([*_with_template(name), *reversed(prefixes)], [kind]):
            for folder in self.folders:
                for path in (path for each in names for path in _entries(folder / f"{each}.d")):
                    if path.suffix == ".conf" and not path.name.startswith("."):
                        chosen.setdefault(path.name, path)
        return [path for _, path in sorted(chosen.items())]


def _wanted(folders: list[Path]) -> set[str]:
    return {
        link.name
        for folder in folders
        for wants in _entries(folder)
        if wants.suffix in (".wants", ".requires")
        for link in _entries(wants)
    }


def _entries(folder: Path) -> list[Path]:
    return folder_entries(folder) if os.path.isdir(folder) else []


def template_of(name: str) -> str:
    """`a@.timer` for `a@b.timer`. Any other name is returned unchanged."""
    return re.sub(r"@.*\.", "@.", name)


def _with_template(name: str) -> list[str]:
    return list(dict.fromkeys((name, template_of(name))))


def _parse(text: str, path: Path) -> Iterator[Setting]:
    section = ""
    for number, line in _lines(text):
        key, equals, value = line.partition("=")
        if len(line) > LINE_CHARS_MAX:
            raise Refusal(f"{path}, line {number} is over the limit of {LINE_CHARS_MAX} characters")
        if INVALID_BYTE.search(line):
            raise Refusal(f"{path}, line {number} is not UTF-8; save the file as UTF-8")
        if line.startswith("[") and line.endswith("]"):
            section = line[1:-1]
        elif section and equals and key.strip():
            yield Setting(section, key.strip(), value.strip(" \t"))
        else:
            raise Refusal(f"{path}, line {number} is not a setting in a section; correct it")


def _lines(text: str) -> Iterator[tuple[int, str]]:
    """Joins continued lines, and drops comments, which may stand between the parts of one."""
    parts: list[str] = []
    for number, line in enumerate([*re.split(r"\r\n|\r|\n", text), ""], start=1):
        if line.lstrip(" \t").startswith(("#", ";")):
            continue
        if (len(line) - len(line.rstrip("\\"))) % 2:
            parts.append(line[:-1])
            continue
        if whole := " ".join([*parts, line]).strip(" \t"):
            yield number, whole
        parts = []


def _effective(settings: list[Setting]) -> list[Setting]:
    kept: list[Setting] = []
    for new in settings:
        if new.key not in _DEPENDENCIES and not (new.value and _LISTS.fullmatch(new.key)):
            replaced = _group(new)
            kept = [old for old in kept if _group(old) != replaced]
        if new.value:
            kept.append(new)
    return kept


def _group(setting: Setting) -> tuple[str, str]:
    """An empty trigger clears all triggers. The same holds for conditions and for assertions."""
    if TRIGGER.fullmatch(setting.key):
        return setting.section, "OnCalendar"
    kind = next((each for each in ("Condition", "Assert") if setting.key.startswith(each)), None)
    return setting.section, kind or setting.key
