"""Counts the live leases of each queue, namespace and concurrency key.

Counters are derived from the runs and are not replicated. A job's leases are counted in its
`RunIndex` instead.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from hashlib import blake2b

import msgspec

from tocsin_node.core.model import JobSpec, Run, Scope, ScopeKind, ScopeLimits, namespace_of

PLACEHOLDER = "{{"
PARAM_PLACEHOLDER = "{{param."
PART_PLACEHOLDER = "{{part}}"


@dataclass(slots=True, eq=False)
class LeaseCounter:
    """Counts the live leases of one queue, namespace or concurrency key."""

    scope: Scope
    gate: ScopeLimits | None
    leased: int = 0
    deliveries: int = 0  # how many of a queue's or namespace's leases are of subscriptions
    granted_index: int = 0  # log index of the newest grant
    # The log index of the newest grant that was made while this scope had a concurrency limit of
    # one. The scope gets no second grant in that log entry, because both would have the same
    # fencing token.
    alone_index: int = 0
    # The remaining fields are used only in the counter of a namespace.
    waiting: int = 0  # runs in PENDING or RETRY_WAIT
    failed: int = 0  # runs that ended as FAILED
    finished_count: int = 0
    output_bytes: int = 0
    # Eviction ranks namespaces by `finished_count` and `output_bytes`. After raising either, call
    # `Usage.grew` if this is True. False means that the namespace is already due to be ranked
    # again.
    is_ranked: bool = True
    # True if some of the namespace's runs may be in `Shelf.spared`, the list of runs to evict last.
    has_spared: bool = False
    references: int = 0  # how many `RunIndex` objects use this counter; it is kept while any does


class LeaseCounters(dict[str, LeaseCounter]):
    """The counters of one kind of scope, by name. A lookup creates a missing counter.

    Unused counters are removed only between log entries. During an entry, even a counter without
    leases is needed, because it records whether that entry has already granted a run in its scope.
    """

    __slots__ = ("_created", "_gates", "_kind", "_on_removed", "_rotation")

    def __init__(
        self,
        kind: ScopeKind,
        gates: Mapping[Scope, ScopeLimits],
        on_removed: Callable[[Scope], None],
    ) -> None:
        self._kind, self._gates, self._on_removed = kind, gates, on_removed
        self._rotation: deque[str] = deque()  # all names, in the order of their next check
        self._created = 0  # counters created since the last `remove_unused`

    def __missing__(self, name: str) -> LeaseCounter:
        scope = self._kind, name
        counter = self[name] = LeaseCounter(scope, self._gates.get(scope))
        self._rotation.append(name)
        self._created += 1
        return counter

    def peek(self, name: str) -> LeaseCounter:
        """Returns a counter without storing a new one. A missing counter is returned empty."""
        if (counter := self.get(name)) is not None:
            return counter
        scope = self._kind, name
        return LeaseCounter(scope, self._gates.get(scope))

    def remove_unused(self) -> None:
        """Removes some unused counters, without scanning all of them.

        It checks two counters for each one created since the last call, so that unused counters are
        removed faster than they can pile up.
        """
        for _ in range(min(2 * self._created, len(self))):
            name = self._rotation.popleft()
            counter = self[name]
            if counter.leased or counter.references or counter.gate:
                self._rotation.append(name)
            else:
                del self[name]
                self._on_removed(counter.scope)
        self._created = 0


def key_scope(job: str, spec: JobSpec) -> Scope | None:
    """The scope under which a definition declares its key's limit; None if it has no key."""
    if not spec.concurrency_key:
        return None
    return ScopeKind.KEY, key_name(job, spec)


def key_name(job: str, spec: JobSpec) -> str:
    """The name of a definition's key. Keys with a placeholder are named after their prefix."""
    prefix, braces, _ = spec.concurrency_key.partition(PLACEHOLDER)
    return f"{namespace_of(job)}/{prefix}{braces}"


def key_of(run: Run) -> str:
    """The name of a run's concurrency key: `key_name`, and a digest of any placeholder's value.

    A digest is short, shows viewers no value, and lacks the characters that waiting_keys.py needs.
    """
    spec = run.template
    name = key_name(run.job, spec)
    if not name.endswith(PLACEHOLDER):
        return name
    param = spec.concurrency_key.partition(PARAM_PLACEHOLDER)[2].removesuffix("}}")
    value = _text_of(run, param) if param else run.part_name
    return name + blake2b(value.encode(errors="surrogatepass"), digest_size=16).hexdigest()


def _text_of(run: Run, name: str) -> str:
    """A parameter's value. It may have been stored under a definition that gave it another type."""
    value = msgspec.json.decode(run.origin.params or b"{}").get(name)
    if type(value) is int:
        return str(value)
    declared = next(param for param in run.template.params if param.name == name)
    if value is None:
        value = declared.default
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    if declared.type != "INTEGER":
        return text
    try:
        return str(int(text))
    except ValueError:
        return text
