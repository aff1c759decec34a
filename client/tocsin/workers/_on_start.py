"""Runs the commands of `tocsin worker shell --on-start` beside the worker.

They are local, because a worker's role cannot create runs. Their processes end with the worker, so
that restarting it does not start a second copy of a daemon.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Iterator, Sequence

from tocsin import _display
from tocsin._scripts import PLAIN_SHELL
from tocsin._supervisor.protocol import Command
from tocsin._supervisor.run import supervise
from tocsin.context import Control
from tocsin.errors import AttemptFailed, ControlFlow, Draining
from tocsin.worker._capture._environment import secret_values
from tocsin.worker._capture._secrets import LogMasker
from tocsin.workers.shell import KILL_GRACE
from tocsin.workers.shell_environment import ShellPolicy, directory_or_root, identity

COMMANDS_MAX = 100  # each takes a thread and a monitor process

log = logging.getLogger("tocsin.worker")


def prepare(given: Sequence[tuple[str | None, str]], policy: ShellPolicy) -> list[Command]:
    """Builds a command from each user and shell text. Raises ValueError if one cannot run."""
    if len(given) > COMMANDS_MAX:
        raise ValueError(f"--on-start: got {len(given)} commands, allowed: at most {COMMANDS_MAX}")
    commands = []
    for user, text in given:
        if not text.strip():
            raise ValueError("--on-start: got an empty command")
        try:
            account = policy.account(user)
        except AttemptFailed:
            raise ValueError(
                f"this worker does not run commands as {user or 'its own user'}: use "
                "--on-start-as USER COMMAND with a user of --allow-user"
            ) from None
        env = {"PYTHONUNBUFFERED": "1", **policy.inherited(account), "SHELL": PLAIN_SHELL}
        argv, cwd = [PLAIN_SHELL, "-c", text], directory_or_root(env["HOME"])
        ids = None if account is None else identity(account)
        commands.append(Command(argv, env, cwd, KILL_GRACE, background="wait", identity=ids))
    return commands


@contextlib.contextmanager
def running(commands: Sequence[Command]) -> Iterator[None]:
    """Starts the commands together, and stops what remains of them after the block."""
    control = Control()
    threads = [
        # The log has a number for each command, because its text can hold a password.
        threading.Thread(target=_run, args=(f"on-start {number}", each, control), daemon=True)
        for number, each in enumerate(commands, start=1)
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        control.stop(Draining("the worker is exiting"))
        end = time.monotonic() + 2 * KILL_GRACE  # a stalled log can block a thread for ever
        for thread in threads:
            thread.join(end - time.monotonic())


def _run(name: str, command: Command, control: Control) -> None:
    masker = LogMasker(secret_values(command.env), urls=True)

    def write(data: bytes) -> None:
        for line in data.decode(errors="replace").splitlines():
            log.info("%s: %s", name, _display.escape(line, keep="\t"))

    log.info("%s is starting", name)
    try:
        ended = supervise(command, control, [lambda chunk: write(masker.feed(chunk))])
    except (AttemptFailed, ControlFlow) as error:
        log.error("%s failed: %s", name, error)
        return
    write(masker.flush())
    if control.stopped():
        log.info("%s was stopped with the worker", name)
    elif (process := ended.process).exit_code:
        how = f"signal {process.signal}" if process.signal else f"exit code {process.exit_code}"
        log.error("%s failed with %s%s, and is not retried", name, how, ended.hint)
    else:
        log.info("%s succeeded", name)
