"""Reads the files and folders that users name, within a size limit."""

import contextlib
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path

MIB = 1024 * 1024
FILE_BYTES_MAX = 4 * MIB

_YAML_SUFFIXES = (".yaml", ".yml")
INVALID_BYTE = re.compile("[\udc80-\udcff]")  # in the result of `read_text`

Unreadable = Callable[[str, str], None]  # takes a path, and why it cannot be read


class FileError(ValueError):
    """A file or folder that cannot be used. `reason` is the message without its name."""

    def __init__(self, name: str | Path, reason: str) -> None:
        super().__init__(f"cannot read {source_name(name)}: {reason}")
        self.reason = reason


def source_name(name: str | Path) -> str:
    """The name of a file in messages."""
    return "stdin" if name == "-" else str(name)


_may_read = ContextVar("may_read", default=True)


@contextlib.contextmanager
def no_file_access() -> Iterator[None]:
    """Makes every read fail, for parsing text that a remote user sent."""
    previous = _may_read.set(False)
    try:
        yield
    finally:
        _may_read.reset(previous)


def read_bytes(name: str | Path, kind: str, limit: int = FILE_BYTES_MAX) -> bytes:
    """Reads a file, or stdin for the string `-`. `kind` is a phrase such as "a crontab"."""
    if not _may_read.get():
        raise FileError(name, "files cannot be used here; enter the content itself")
    try:
        if name == "-":
            content = sys.stdin.buffer.read(limit + 1)
        else:
            with Path(name).open("rb") as file:
                content = file.read(limit + 1)
    except OSError as error:
        raise FileError(name, str(error.strerror)) from error
    if len(content) > limit:
        raise FileError(name, f"too large to be {kind}; the limit is {limit // MIB} MiB")
    return content


def read_text(name: str | Path, kind: str, limit: int = FILE_BYTES_MAX) -> str:
    """Reads UTF-8, UTF-16 or UTF-32.

    Invalid bytes become lone surrogates, so that comments may be in any 8-bit encoding. The caller
    must reject them elsewhere, as the YAML reader and `require_valid` do.
    """
    return decode(read_bytes(name, kind, limit), name)


def decode(content: bytes, name: str | Path) -> str:
    """Decodes the content of a file as `read_text` does."""
    try:
        return content.decode(json.detect_encoding(content), "surrogateescape")
    except UnicodeDecodeError as error:
        raise FileError(name, f"invalid {error.encoding.upper()}; save it as UTF-8") from error


def require_valid(text: str, name: str | Path) -> str:
    """Returns a result of `read_text`, or raises FileError if the file had an invalid byte."""
    if invalid := INVALID_BYTE.search(text):
        line = text.count("\n", 0, invalid.start()) + 1
        raise FileError(name, f"line {line} is not UTF-8; save the file as UTF-8")
    return text


def parse_payload(text: str) -> bytes:
    """Returns the text as bytes, or the contents of `@FILE`; `@-` reads stdin."""
    if text.startswith("@"):
        return read_bytes(text[1:], "a payload", MIB)
    return text.encode(errors="surrogateescape")


@dataclass
class Listing:
    """The files to read, and those left out.

    Attributes:
        skipped: subfolders and files that a recursive listing would include.
        ignored: other entries, such as a README, or a link whose target is missing.
    """

    files: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    ignored: list[str] = field(default_factory=list)


def list_files(
    paths: Sequence[str],
    *,
    recursive: bool,
    suffixes: tuple[str, ...] = (),
    unreadable: Unreadable | None = None,
) -> Listing:
    """Replaces each folder with its YAML files and its files with one of `suffixes`.

    With `recursive`, subfolders, JSON files and upper-case suffixes count too. A subfolder that
    cannot be read is an error, unless there is an `unreadable` to pass it to.
    """
    listing = Listing()
    suffixes += _YAML_SUFFIXES
    for name in paths:
        if name == "-" or not os.path.isdir(name):
            listing.files.append(name)
            continue
        before = len(listing.files)
        folder = Path(name)
        for path in _walk(folder, set(), unreadable) if recursive else _known(folder, unreadable):
            if path.is_dir():
                group = listing.ignored if path.name.startswith(".") else listing.skipped
            elif path.name.endswith(suffixes):
                group = listing.files
            elif path.suffix.lower() in (*suffixes, ".json"):
                group = listing.files if recursive else listing.skipped
            else:
                group = listing.ignored
            group.append(str(path))
        if len(listing.files) == before:
            fix = "" if recursive else "; --recursive reads subfolders and .json files"
            raise FileError(name, f"there is no .yaml file in it{fix}")
    named = {Path(name) for name in paths}
    listing.skipped = [name for name in listing.skipped if Path(name) not in named]
    listing.ignored = [name for name in listing.ignored if Path(name) not in named]
    listing.files = list({Path(name): name for name in listing.files}.values())
    return listing


def folder_entries(folder: Path) -> list[Path]:
    """The entries of a folder, sorted by name."""
    try:
        return sorted(folder.iterdir())
    except OSError as error:
        raise FileError(folder, str(error.strerror)) from error


def require_known_type(path: Path) -> None:
    """Raises FileError unless `is_dir` and `is_file` can be trusted for an entry of a folder.

    Both return False after any error. A folder behind a link that may not be followed would pass
    for an unrelated file, and a prune would delete its jobs.
    """
    try:
        path.stat()
    except FileNotFoundError:
        return
    except OSError as error:
        raise FileError(path, str(error.strerror)) from error


def require_target(path: Path) -> None:
    """Raises FileError for a broken link. A prune cannot tell which jobs its target defines."""
    if path.is_symlink() and not path.exists() and not path.name.startswith("."):
        raise FileError(path, "the link's target is missing; restore it, or remove the link")


def _known(folder: Path, unreadable: Unreadable | None) -> Iterator[Path]:
    """Yields the entries of a folder. Only a hidden one may have an unknown type."""
    for path in folder_entries(folder):
        try:
            if not path.name.startswith("."):
                require_known_type(path)
        except FileError as error:
            if unreadable is None:
                raise
            unreadable(str(path), error.reason)
        else:
            yield path


def _walk(folder: Path, visited: set[Path], unreadable: Unreadable | None) -> Iterator[Path]:
    """Yields files and hidden folders. Links are followed, and each folder is entered once."""
    visited.add(folder.resolve())
    for path in _known(folder, unreadable):
        if not path.is_dir() or path.name.startswith("."):
            yield path
        elif path.resolve() not in visited:
            try:
                yield from _walk(path, visited, unreadable)
            except FileError as error:
                if unreadable is None:
                    raise
                unreadable(str(path), error.reason)
