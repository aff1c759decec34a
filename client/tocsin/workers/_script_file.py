"""Gives a script to its interpreter as a file, since only shells and a few others have `-c`."""

import contextlib
import logging
import os
import shutil
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from tocsin import _scripts
from tocsin._display import escape
from tocsin._supervisor.protocol import Command
from tocsin.context import Context
from tocsin.errors import AttemptFailed
from tocsin.worker._capture._secrets import Masker
from tocsin.workers._shell_steps import script_text
from tocsin.workers.shell_payload import ShellPayload

log = logging.getLogger("tocsin.worker")

NAMES_MAX = 10  # of deleted files, in a result or a log
NAME_CHARS_MAX = 100
_IMPORT_ERRORS = {
    "ModuleNotFoundError": ("PYTHONPATH", "."),
    "'MODULE_NOT_FOUND'": ("NODE_PATH", "node_modules"),
}


@contextlib.contextmanager
def as_script(
    context: Context, command: Command, payload: ShellPayload, masker: Masker, *, finishes: bool
) -> Iterator[tuple[Command, list[str]]]:
    """Yields the command to run, and a list that gets the names of the files deleted on exit."""
    deleted: list[str] = []
    if not payload.shebang:
        yield command, deleted
        return
    words = _scripts.interpreter(payload.command, payload.shebang)
    program = _scripts.program(words)
    with contextlib.ExitStack() as stack:
        try:
            # Otherwise `env` would report this as exit code 127, like the script's own failure.
            if words[1:] == [program] and not _is_installed(program, command):
                raise FileNotFoundError("it is not installed in the job's PATH")
            path = _write(script_text(payload, finishes=finishes), command, stack)
        except OSError as error:
            raise AttemptFailed(f"cannot start {program}: {error}", kind="start-failed") from None
        try:
            yield command._replace(argv=[*words, str(path)]), deleted
        finally:
            deleted += (escape(masker.mask(name))[:NAME_CHARS_MAX] for name in _beside(path))
            if deleted:
                log.warning("%s: %s", context.run, deletion_note(deleted))


def deletion_note(names: list[str]) -> str:
    return (
        f"deleted what the script wrote beside its temporary copy: {', '.join(names)}; to keep "
        "files, write them in the job's cwd"
    )


def import_advice(command: Command, payload: ShellPayload, output: str) -> str:
    """A remark for the error of a script that may have expected its modules beside itself."""
    for error, (name, value) in _IMPORT_ERRORS.items():
        if payload.shebang and error in output and name not in command.env:
            return f" (a script is a temporary copy; to import from its cwd, set {name}={value})"
    return ""


def _is_installed(program: str, command: Command) -> bool:
    folders = [""] if "/" in program else command.env["PATH"].split(":")
    return any(shutil.which(Path(command.cwd, folder, program)) for folder in folders)


def _write(text: str, command: Command, stack: contextlib.ExitStack) -> Path:
    """Writes a file that only the command's user can read.

    It has a folder of its own, because some interpreters import modules from beside a script.
    """
    try:
        made = tempfile.TemporaryDirectory(prefix="tocsin-", ignore_cleanup_errors=True)
    except OSError:  # A read-only container has no temporary folder, but it has shared memory.
        made = tempfile.TemporaryDirectory("", "tocsin-", "/dev/shm", ignore_cleanup_errors=True)
    path = Path(stack.enter_context(made), "script")
    path.touch(0o700)
    path.write_bytes(text.encode())
    if command.identity is not None:
        os.chown(path, *command.identity[:2])
        path.parent.chmod(0o711)
    return path


def _beside(script: Path) -> list[str]:
    try:
        with os.scandir(script.parent) as entries:
            others = (each.name for each in entries if each.name != script.name)
            names = sorted(islice(others, NAMES_MAX + 1))
    except OSError as error:  # The script has removed its folder, or made it unreadable.
        return [] if isinstance(error, FileNotFoundError) else ["..."]
    return names[:NAMES_MAX] + ["..."] * (len(names) > NAMES_MAX)
