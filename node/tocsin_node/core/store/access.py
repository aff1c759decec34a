"""Stores principals, tokens, namespace policies and the access log."""

import heapq
from collections.abc import Iterator
from operator import attrgetter

from tocsin_node.core import schemas
from tocsin_node.core.access import AccessEvent, NamespacePolicy, Offboarding, Principal, Token
from tocsin_node.core.model import DEFAULT_NAMESPACE, namespace_of
from tocsin_node.core.store.access_log import EventLog
from tocsin_node.core.store.sign_ins import SignIns

EVENTS_MAX = 100_000  # the limit for each of the three parts of an `AccessLog`


class AccessLog:
    """The access log of one shard."""

    def __init__(self) -> None:
        # The access log is kept in three parts, so that many run events, such as triggers, cannot
        # evict the record of other changes.
        self.admin_events = EventLog()
        self.definition_events = EventLog()
        self.run_events = EventLog()
        # The sequence number of the newest admin event that was evicted. It is 0 before schema 6.
        self.admin_evicted_sequence = 0
        self.last_sequence = 0

    def append(self, event: AccessEvent, schema: int) -> None:
        """Adds an event to its part of the log, and evicts one if that part is full."""
        definitions, runs = self.definition_events, self.run_events
        if event.administrative:
            if self.admin_events.count >= EVENTS_MAX:
                evicted = self.admin_events.evict_oldest()
                self.admin_evicted_sequence = (
                    evicted.sequence if schema >= schemas.SEPARATE_ACCESS_LOGS else 0
                )
            log = self.admin_events
        else:
            # A target with two slashes is a run, named `namespace/job/run`.
            log = runs if event.target.count("/") > 1 else definitions
            if (
                schema < schemas.SEPARATE_ACCESS_LOGS
                and definitions.count + runs.count >= EVENTS_MAX
            ):
                filled = [each for each in (definitions, runs) if each.count]
                min(filled, key=lambda each: next(iter(each)).sequence).evict_oldest()
            elif log.count >= EVENTS_MAX:
                log.evict_from_largest()
        log.append(event)
        self.last_sequence = max(self.last_sequence, event.sequence)

    def other_events(self) -> Iterator[AccessEvent]:
        """The events that are not administrative, oldest first."""
        return heapq.merge(self.definition_events, self.run_events, key=attrgetter("sequence"))

    def parts(self) -> tuple[EventLog, ...]:
        return self.admin_events, self.definition_events, self.run_events

    def events(self, after: int = 0) -> Iterator[AccessEvent]:
        """The events whose sequence number is above `after`, oldest first."""
        return heapq.merge(
            *(part.after(after) for part in self.parts()), key=attrgetter("sequence")
        )


class Access(AccessLog):
    """The replicated state of access control."""

    def __init__(self) -> None:
        super().__init__()
        self.enabled = False  # once access control is turned on, it stays on
        self.principals: dict[str, Principal] = {}
        self.tokens: dict[str, Token] = {}  # by id, oldest first
        # When each token that expires was last used, or 0 if never. A token without an entry may
        # have been used. Only the home shard has these.
        self.token_uses: dict[str, int] = {}
        self.namespaces: dict[str, NamespacePolicy] = {}
        # By namespace, oldest first. "" has the newest forgotten time.
        self.offboarded: dict[str, Offboarding] = {}
        self.sign_ins = SignIns()
        # The access logs of removed shards, by shard id. Only the home shard has them.
        self.removed_logs: dict[int, AccessLog] = {}
        # The log index of the last entry that may have reduced a caller's access. Not in snapshots.
        self.changed_index = 0
        # The subscriptions to all namespaces, including deleted ones that still have runs.
        self.all_watchers: dict[str, None] = {}
        # Whether only admins may use `ADMIN_NAMESPACE`. Creating the first subscription to all
        # namespaces sets this permanently, because that subscription's run logs can hold any
        # namespace's events, and remain after it is deleted.
        self.is_admin_closed = False

    def close_admin_namespace(self, index: int) -> None:
        if not self.is_admin_closed:
            self.is_admin_closed, self.changed_index = True, index

    def policy(self, namespace: str) -> NamespacePolicy:
        """A namespace's stored policy, or its default policy if none is stored."""
        queues = ("default",) if namespace == DEFAULT_NAMESPACE else ()
        return self.namespaces.get(namespace) or NamespacePolicy(namespace, queues)

    def offboarded_ms(self, namespace: str) -> int:
        """The time up to which a namespace may have belonged to another team; 0 if it never has."""
        return self.owner_ms(namespace) or self.owner_ms("")

    def is_earlier(self, name: str, time_ms: int) -> bool:
        """Whether what began in a namespace at this time may belong to an earlier team."""
        return bool(self.offboarded) and 0 < time_ms <= self.offboarded_ms(namespace_of(name))

    def owner_ms(self, namespace: str) -> int:
        """Identifies a namespace's present owner in the archive's records."""
        return mark.time_ms if (mark := self.offboarded.get(namespace)) else 0

    def is_owner(self, namespace: str, owner_ms: int) -> bool:
        """Whether a past result of `owner_ms` identifies the present owner."""
        if mark := self.offboarded.get(namespace):
            if mark.lost_ms and mark.lost_ms <= owner_ms <= (mark.undone_ms or 0):
                return True
            return owner_ms in (mark.time_ms, mark.undone_ms)
        return owner_ms <= self.owner_ms("")

    def lacks_grant(self, queue: str, name: str) -> bool:
        """Whether access control bars a job from using a queue."""
        return (
            self.enabled
            and queue not in self.policy(namespace_of(name)).queues
            and name not in self.all_watchers
        )

    def capped_priority(self, namespace: str, priority: int) -> int:
        """Returns a job's priority, lowered to its namespace's `max_priority` if that is set."""
        policy = self.namespaces.get(namespace)
        if policy is None or policy.max_priority is None:
            return priority
        return min(priority, policy.max_priority)

    def put(self, record: Principal | Token | NamespacePolicy | Offboarding) -> None:
        if isinstance(record, Principal):
            self.principals[record.name] = record
        elif isinstance(record, Token):
            self.tokens[record.id] = record
        elif isinstance(record, Offboarding):
            self.offboarded[record.namespace] = record
        else:
            self.namespaces[record.name] = record

    def last_kept(self, shard: int) -> int:
        """The last sequence number in the stored access log of a removed shard, or 0."""
        return self.removed_logs[shard].last_sequence if shard in self.removed_logs else 0

    def keep(self, shard: int, event: AccessEvent) -> None:
        if shard not in self.removed_logs:
            self.removed_logs[shard] = AccessLog()
        self.removed_logs[shard].append(event, schema=7)


def missing_grant(queue: str, name: str) -> str:
    return f"queue {queue} is not granted to namespace {namespace_of(name)}"
