"""The queue map of the Kubernetes worker: the namespace and service account of each queue.

Only the worker's operator writes it. Nothing in a job can change where its pods run.
"""

import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tocsin._input.documents import read_document
from tocsin._input.files import MIB, FileError, read_text
from tocsin._input.tree import Fault, Tree, join, known_keys, shown
from tocsin.errors import ConfigError

QUEUES_MAX = 1_000  # Nodes refuse a worker with more.
FILE_BYTES_MAX = MIB  # the size of a ConfigMap

# What the worker needs in each namespace.
ROLE_RULES = [
    {
        "apiGroups": ["batch"],
        "resources": ["jobs"],
        "verbs": ["create", "list", "watch", "patch", "delete"],
    },
    {"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"]},
    {"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"]},
    {"apiGroups": [""], "resources": ["events"], "verbs": ["list"]},
]

# Each pattern comes with its description for errors.
_QUEUE = (r"[a-z0-9][a-z0-9._-]{0,62}", "a queue name: up to 63 characters from a-z0-9._-")
_NAMESPACE = (
    r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?",
    "a Kubernetes namespace: up to 63 characters from a-z0-9-",
)
_ACCOUNT = (
    r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?",
    "a service account: up to 253 characters from a-z0-9.-",
)
_GUESSES = {"serviceAccountName": "write service_account", "kube_namespace": "write namespace"}


@dataclass(frozen=True)
class Placement:
    """Where the pods of a queue run."""

    namespace: str
    service_account: str = "default"


def read_queue_map(path: str | Path) -> dict[str, Placement]:
    """Reads a file. Raises ConfigError with everything that is wrong in it."""
    try:
        return parse_queue_map(read_text(path, "a queue map", FILE_BYTES_MAX), str(path))
    except FileError as error:
        raise ConfigError(str(error)) from None


def parse_queue_map(text: str, source: str) -> dict[str, Placement]:
    """Like `read_queue_map`. `source` names the text in errors."""
    parsed = read_document(text)
    faults, placements = parsed.faults, {}
    if not faults:
        queues = _fields(parsed.node.tree(), ("queues",), "", faults).get("queues")
        if isinstance(queues, dict) and 1 <= len(queues) <= QUEUES_MAX:
            placements = {name: _placement(name, value, faults) for name, value in queues.items()}
        elif not faults:
            got = f"{len(queues):,} queues" if isinstance(queues, dict) else shown(queues)
            expected = f"1 to {QUEUES_MAX:,} entries such as QUEUE: {{namespace: NAME}}"
            faults.append(Fault("queues", f"got {got}, expected {expected}"))
    if faults:
        raise ConfigError(f"{source}: {parsed.errors()}")
    return placements


def queue_map_document(placements: Mapping[str, Placement]) -> dict[str, Any]:
    """The data of a file that `read_queue_map` reads back."""
    return {"queues": {queue: asdict(placements[queue]) for queue in sorted(placements)}}


def _placement(queue: str, value: Tree, faults: list[Fault]) -> Placement:
    path, before = join("queues", queue), len(faults)
    _name(queue, _QUEUE, path, faults)
    fields = _fields(value, ("namespace", "service_account"), path, faults)
    if len(faults) > before:
        return Placement("")
    account = fields.get("service_account", "default")
    return Placement(
        _name(fields.get("namespace"), _NAMESPACE, join(path, "namespace"), faults),
        _name(account, _ACCOUNT, join(path, "service_account"), faults),
    )


def _fields(value: Tree, keys: tuple[str, ...], path: str, faults: list[Fault]) -> dict[str, Tree]:
    if isinstance(value, dict):
        return known_keys(value, keys, path, faults, _GUESSES if path else None)
    faults.append(Fault(path, f"got {shown(value)}, expected a mapping with the key {keys[0]}"))
    return {}


def _name(value: Tree, rule: tuple[str, str], path: str, faults: list[Fault]) -> str:
    pattern, expected = rule
    if isinstance(value, str) and re.fullmatch(pattern, value):
        return value
    faults.append(Fault(path, f"got {shown(value)}, expected {expected}"))
    return ""
