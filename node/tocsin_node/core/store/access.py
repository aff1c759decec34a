"""Stores principals, tokens, namespace policies and the access log."""

from __future__ import annotations

from collections import deque

from tocsin_node.core.access import AccessEvent, NamespacePolicy, Principal, Token
from tocsin_node.core.model import DEFAULT_NAMESPACE, namespace_of

EVENTS_MAX = 100_000  # in each of the two logs


class Access:
    """The replicated state of access control."""

    def __init__(self) -> None:
        self.enabled = False  # never reset
        self.principals: dict[str, Principal] = {}
        self.tokens: dict[str, Token] = {}  # by id, oldest first
        self.namespaces: dict[str, NamespacePolicy] = {}
        # Separate, so that a flood of triggers cannot evict changes to access or membership.
        self.admin_events: deque[AccessEvent] = deque(maxlen=EVENTS_MAX)
        self.other_events: deque[AccessEvent] = deque(maxlen=EVENTS_MAX)
        self.last_sequence = 0
        self.changed_index = 0  # of the last entry that may have reduced a caller's access; local

    def policy(self, namespace: str) -> NamespacePolicy:
        """The stored policy, or the initial one."""
        queues = ("default",) if namespace == DEFAULT_NAMESPACE else ()
        return self.namespaces.get(namespace) or NamespacePolicy(namespace, queues)

    def withholds(self, queue: str, name: str) -> bool:
        """Whether the namespace of a job or run lacks the grant of a queue."""
        return self.enabled and queue not in self.policy(namespace_of(name)).queues

    def job_limit(self, namespace: str, configured: int) -> int:
        """The lower of a namespace's quota and the limit that applies to every namespace."""
        return min(self.policy(namespace).max_jobs or configured, configured)

    def put(self, record: Principal | Token | NamespacePolicy) -> None:
        if isinstance(record, Principal):
            self.principals[record.name] = record
        elif isinstance(record, Token):
            self.tokens[record.id] = record
        else:
            self.namespaces[record.name] = record

    def append(self, event: AccessEvent) -> None:
        (self.admin_events if event.administrative else self.other_events).append(event)
        self.last_sequence = max(self.last_sequence, event.sequence)


def missing_grant(queue: str, name: str) -> str:
    return f"queue {queue} is not granted to namespace {namespace_of(name)}"
