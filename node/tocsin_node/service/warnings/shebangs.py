"""Finds the stored shell jobs that do not run as they would in a terminal."""

from collections.abc import AsyncIterator, Iterable
from hashlib import blake2b

from tocsin import _scripts
from tocsin.diagnostics import Advice
from tocsin.workers.shell_mistakes import TEE_FIX, mistakes, tee_problem
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.warnings.risk import Risk

_WORDING = {
    "early_reader": (
        "jobs{} pipe tee into a program that stops reading early, which fails on large input",
        TEE_FIX,
    ),
    "ignored_shebang": (
        "the #! line of jobs{} is ignored, because they are stored with a shell",
        "apply each again without shell; if no file or application defines it, run: "
        "tocsin job update JOB --unset shell",
    ),
    "unusable_shebang": (
        "the #! line of jobs{} cannot be used as it is written",
        "write the interpreter's path without ~, variables, quotes or a comment",
    ),
    "bash_syntax": (
        "jobs{} have bash syntax, which /bin/sh may skip or misread",
        "name bash on the #! line, or without one, run: tocsin job update JOB --shell /bin/bash",
    ),
    "only_comments": (
        "the command of jobs{} has only comments",
        "in YAML, keep a script's lines apart with | instead of >",
    ),
    "own_location": (
        "jobs{} use their own location, such as $0, which is the shell or a temporary copy",
        "set cwd, and use paths from there",
    ),
}
KINDS = tuple(_WORDING)


class Scripts:
    """Remembers the result for each payload, because examining a script is slow."""

    def __init__(self) -> None:
        self._kinds: dict[bytes, str] = {}  # by a digest of the payload

    async def find(
        self, state: State, batches: Iterable[list[str]], pace: TimeSlice
    ) -> AsyncIterator[tuple[str, str]]:
        """Yields a job's name and its first kind of mistake."""
        if len(self._kinds) > 2 * len(state.jobs):  # Most of these payloads are no longer in use.
            self._kinds.clear()
        for batch in batches:
            for job in filter(None, map(state.job, batch)):
                if job.template.handler != _scripts.HANDLER:
                    continue
                if kind := self._kind_of(job.payload):
                    yield job.name, kind
                await pace.pause_if_expired()
            await pace.pause_if_expired()

    def _kind_of(self, payload: bytes) -> str:
        key = blake2b(payload, digest_size=16).digest()
        if key not in self._kinds:
            self._kinds[key] = _kind(payload)
        return self._kinds[key]


def _kind(payload: bytes) -> str:
    if (members := _scripts.read(payload)) is None:
        return ""
    if tee_problem(members):
        return "early_reader"
    if _scripts.ignores_line(members):
        return "ignored_shebang"
    if _scripts.passes_comment(members):
        return "unusable_shebang"
    return next((each.kind for each in mistakes(members)), "")


def risk(namespace: str, kind: str) -> Risk:
    message, fix = _WORDING[kind]
    where = f" in {namespace}" if namespace else ""
    return Risk(kind, namespace, message.format(where), Advice(fix))
