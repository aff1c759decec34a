"""Finds the commands that were stored with the plain shell, which their next deploy may replace.

The client chooses the shell, because a stored `/bin/sh` does not show whether it was a choice.
"""

from tocsin import _scripts
from tocsin_node.core.model import JobSpec


def outdated(spec: JobSpec) -> list[str]:
    """The settings of a job with earlier defaults that a deploy changes, unless it names them."""
    if spec.handler != _scripts.HANDLER or _scripts.is_imported(dict(spec.labels)):
        return []
    if (members := _scripts.read(spec.payload)) is None:
        return []
    is_plain = members.get("shell", _scripts.PLAIN_SHELL) == _scripts.PLAIN_SHELL
    return ["shell"] if is_plain and not _scripts.names_program(members["command"]) else []
