"""The shell worker: runs a job's command under the supervisor, and reports how it ended."""

import contextlib
import functools
import logging
import os
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tocsin._parts import PartList
from tocsin._supervisor.protocol import Command
from tocsin._supervisor.run import Ended, supervise
from tocsin.client import Endpoints
from tocsin.context import Context
from tocsin.errors import AttemptFailed, Permanent, Snooze
from tocsin.types import ProcessExit
from tocsin.worker import Worker
from tocsin.worker._attempts._arguments import PAYLOAD_INVALID
from tocsin.worker._capture._environment import secret_values
from tocsin.worker._capture._output import Output
from tocsin.worker._capture._secrets import LogMasker, Masker, Secrets, namespace_of
from tocsin.workers._script_file import as_script, deletion_note, import_advice
from tocsin.workers._shell_listing import PrintedList, listing_payload
from tocsin.workers._shell_steps import arguments, failed_step, step_advice
from tocsin.workers.shell_environment import (
    ShellPolicy,
    directory_or_root,
    environment,
    identity,
)
from tocsin.workers.shell_payload import HANDLER, SNOOZE_EXIT_CODE, ShellPayload, ShellPayloadError

__all__ = ["ShellPolicy", "create_shell_worker", "run_shell"]

log = logging.getLogger("tocsin.worker")

KILL_GRACE = 5.0  # seconds from SIGTERM to SIGKILL
ERROR_TAIL_BYTES = 2048  # output bytes shown with an error
# A job sets this variable if its command exits with 0 after SIGTERM only when the work is done.
# It applies to every cause of a stop.
FINISHES_ON_DRAIN = "TOCSIN_FINISHES_ON_DRAIN"


def create_shell_worker(
    endpoints: Endpoints = None,
    *,
    queues: Sequence[str] = ("default",),
    slots: int = 8,
    worker_id: str | None = None,
    labels: Mapping[str, str] | None = None,
    host: str | None = None,
    credentials: str | Path | None = None,
    pass_env: Sequence[str] = (),
    allow_users: Sequence[str] = (),
    secrets_dir: str | Path | None = None,
) -> Worker:
    """A worker whose one handler, `shell`, runs commands. Other arguments as for Worker.

    Args:
        pass_env: more variables that commands inherit; `*` is a wildcard.
        allow_users: the only users that commands may run as; default: the worker's own.
        secrets_dir: holds the secrets that jobs name, as `<namespace>/<name>`.

    Raises:
        ValueError: a variable name is invalid, or this process cannot switch to one of the users.
    """
    policy = ShellPolicy(pass_env=pass_env, allow_users=allow_users, secrets=Secrets(secrets_dir))
    zone = os.environ.get("TZ", "")
    if zone not in ("", "UTC", "Etc/UTC") and "TZ" not in policy.inherited(None):
        log.warning("commands do not inherit TZ=%s; to pass it on, use --pass-env TZ", zone)
    worker = Worker(
        endpoints,
        queues=queues,
        slots=slots,
        worker_id=worker_id,
        labels=labels,
        host=host,
        credentials=credentials,
    )
    worker.add_handler(
        HANDLER,
        functools.partial(_handle, policy),
        raw=True,
        parts=functools.partial(_list_parts, policy),
    )
    return worker


def _handle(policy: ShellPolicy, context: Context, payload: bytes) -> dict[str, Any]:
    return run_shell(context, _parsed(payload), policy=policy)


def _parsed(payload: bytes) -> ShellPayload:
    try:
        return ShellPayload.from_json_bytes(payload)
    except ShellPayloadError as error:
        raise Permanent(str(error), kind=PAYLOAD_INVALID) from None


def _list_parts(policy: ShellPolicy, context: Context, payload: bytes) -> PartList:
    """Runs the job's `parts_command`. Its stdout is the list, and its stderr goes to the log."""
    listing = listing_payload(_parsed(payload))
    command, masker = _prepare(context, listing, policy, KILL_GRACE, is_listing=True)
    printed = PrintedList(masker)
    output = Output(log=context.control.log)
    command = command._replace(outputs=2)
    with as_script(context, command, listing, masker, finishes=False) as (complete, _):
        ended = supervise(
            complete, context.control, [printed.add, lambda chunk: output.add(masker.feed(chunk))]
        )
    # After a stop signal, even a command that exits with 0 may have printed only some names.
    stopped = context.stopped or ended.interrupted
    output.add(masker.flush())
    if ended.process.exit_code == 0 and stopped is None:
        found = printed.checked()
        if not found.names and output.tail(ERROR_TAIL_BYTES):
            context.control.record(output.details(ended.process))  # It may have hidden an error.
        return found
    if not output.size:  # Some programs print their errors to stdout.
        output.add(masker.feed(bytes(printed.data)) + masker.flush())
    context.control.record(output.details(ended.process))
    if stopped is not None:
        raise stopped
    raise _for_exit(command, listing, ended, output.tail(ERROR_TAIL_BYTES))


def run_shell(
    context: Context,
    payload: ShellPayload,
    *,
    kill_grace: float = KILL_GRACE,
    policy: ShellPolicy | None = None,
) -> dict[str, Any]:
    """Runs a command and waits for its end; blocks the calling thread.

    Returns:
        `exit_code` (0), `output`, `output_truncated_bytes`, `duration_ms`, `cpu_ms` and
        `peak_memory_bytes`; also `left_running` or `killed` if processes remained. Output is
        stdout and stderr, without its middle if the result would exceed 16 KiB of JSON.
        `deleted_files` names any files that a script wrote beside itself.

    Raises:
        AttemptFailed: kind `exit-code-N` or `signal-N`, with the end of the output; `start-failed`,
            `user-not-allowed`, `secret-missing` or `secret-invalid` if it did not start.
        Snooze: the payload has `snooze_s`, and the command exited with the code for that.
        Cancelled, LeaseLost, TimedOut, Draining: it was stopped, with everything it had started;
            with the end of the output.
    """
    began = time.monotonic()
    command, masker = _prepare(context, payload, policy or ShellPolicy(), kill_grace)
    output = Output(
        log=functools.partial(context.control.log, in_report=context.handler == HANDLER)
    )
    finishes = _finishes(command.env)
    try:
        with as_script(context, command, payload, masker, finishes=finishes) as (complete, deleted):
            ended = supervise(
                complete,
                context.control,
                [lambda chunk: output.add(masker.feed(chunk))],
                stdin=None if payload.stdin is None else payload.stdin.encode(),
            )
    except AttemptFailed:
        context.control.record(output.details(None))
        raise
    output.add(masker.flush())
    tail = output.tail(ERROR_TAIL_BYTES)  # An error ends with the command's own last line.
    if deleted:
        output.add(f"\n[tocsin: {deletion_note(deleted)}]\n".encode())
    process = ended.process
    is_clean = process.exit_code == 0 and ended.interrupted is None
    if is_clean and (finishes or ended.signalled_by is None):
        remaining = {
            "left_running": process.left_running,
            "killed": process.killed,
            "deleted_files": deleted,
        }
        return output.result(
            exit_code=0,
            duration_ms=int((time.monotonic() - began) * 1000),
            cpu_ms=round(process.cpu_duration.total_seconds() * 1000),
            peak_memory_bytes=process.peak_memory_bytes,
            **{key: list(names) for key, names in remaining.items() if names},
        )
    context.control.record(output.details(process))
    if stopped := context.stopped or ended.interrupted:
        why = str(stopped)
        if is_clean:
            why += f"; exit code 0 counts only with {FINISHES_ON_DRAIN}=true in the job's env"
        raise type(stopped)(f"{why}\n{tail}" if tail else why)
    raise _for_exit(command, payload, ended, tail)


def _for_exit(
    command: Command, payload: ShellPayload, ended: Ended, tail: str
) -> Snooze | AttemptFailed:
    """The exception for a command that exited by itself, without success."""
    process = ended.process
    step, tail = failed_step(tail)
    if payload.snooze_s and process.exit_code == (payload.snooze_exit_code or SNOOZE_EXIT_CODE):
        return Snooze(payload.snooze_s, tail)
    kind, what = _name(process)
    what += import_advice(command, payload, tail) + ended.hint
    if step:
        what += f": {step}{step_advice(step, payload.command, process.exit_code)}"
    return AttemptFailed(f"{what}\n{tail}".rstrip(), kind=kind)


def _prepare(
    context: Context,
    payload: ShellPayload,
    policy: ShellPolicy,
    kill_grace: float,
    *,
    is_listing: bool = False,
) -> tuple[Command, Masker]:
    account = policy.account(payload.user)
    inherited = policy.inherited(account)
    secrets = {
        variable: policy.secrets.get(namespace_of(context), name)
        for variable, name in payload.secret_env.items()
    }
    env = environment(context, payload, inherited | secrets)
    command = Command(
        argv=arguments(payload, is_listing=is_listing, finishes=_finishes(env) and not is_listing),
        env=env,
        cwd=payload.cwd or directory_or_root(inherited["HOME"]),
        grace=kill_grace if payload.kill_grace_s is None else payload.kill_grace_s,
        background=payload.background,
        identity=None if account is None else identity(account),
    )
    values = [*secrets.values(), *secret_values({**inherited, **payload.env})]
    return command, LogMasker(values, urls=True)


def _finishes(env: Mapping[str, str]) -> bool:
    return env.get(FINISHES_ON_DRAIN, "").lower() in ("1", "true")


def _name(process: ProcessExit) -> tuple[str, str]:
    number = process.signal
    if not number:
        return f"exit-code-{process.exit_code}", f"exit code {process.exit_code}"
    with contextlib.suppress(ValueError):
        return f"signal-{number}", f"ended by {signal.Signals(number).name}"
    return f"signal-{number}", f"ended by signal {number}"
