"""Keeps the workers of `tocsin dev` running, on every granted queue."""

from collections.abc import Mapping, Sequence

import click

from tocsin.cli import _output
from tocsin.cli._children import Child
from tocsin_node.leader.dispatch.features import HOST_QUEUES_MAX

PYTHON = "Python"


class Workers:
    """Starts the workers, and adds each process to `children`, whose owner stops them.

    Args:
        commands: By kind, the arguments of `tocsin worker`. Built-in workers also get the queues.
        host: The arguments that make the workers one host, for `each_host` jobs.
    """

    def __init__(
        self,
        children: list[Child],
        commands: Mapping[str, Sequence[str]],
        *,
        host: Sequence[str],
        verbose: bool,
    ) -> None:
        self.queues: list[str] = []
        self.current: dict[str, Child] = {}
        self._children = children
        self._commands = commands
        self._host = host
        self._verbose = verbose

    def serve(self, queues: Sequence[str]) -> None:
        """Replaces the built-in workers if the queues have changed. Old ones finish their runs."""
        if list(queues) == self.queues:
            return
        self.queues = list(queues)
        for kind in self._commands:
            if kind not in self.current:
                self._start(kind)
            elif kind != PYTHON:
                self.current[kind].terminate()
                self._start(kind)

    def check(self) -> None:
        """Replaces a drained worker, as a process manager would. Raises if one has failed."""
        for kind, child in self.current.items():
            if (code := child.exit_code()) is None:
                continue
            if code or (kind == PYTHON and not child.ready.is_set()):
                raise click.ClickException(child.failure())
            _output.note(f"the {child.name} has stopped; starting a new one")
            self._children.remove(child)
            self._start(kind)

    def _start(self, kind: str) -> None:
        flags = () if kind == PYTHON else ("--queue", "--notify-queue")
        queues = [f"{flag}={queue}" for flag in flags for queue in self.queues]
        host = self._host if len(self.queues) <= HOST_QUEUES_MAX else []
        arguments = ["worker", *self._commands[kind], *queues, *host]
        child = Child(f"{kind} worker", *arguments, verbose=self._verbose or kind == PYTHON)
        self._children.append(child)
        self.current[kind] = child
