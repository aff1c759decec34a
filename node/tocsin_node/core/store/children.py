"""The roster of hosts, and the indexes over parents and their children."""

from msgspec.structs import replace

from tocsin_node.core.access import team_of
from tocsin_node.core.model import Host, Run
from tocsin_node.core.shares import Holdings
from tocsin_node.core.store.run_index import OrderedSet
from tocsin_node.core.store.sorted_ints import NamedInts

# (job, host), the key under which a job's unfinished children on one host are listed
Lane = tuple[str, str]


def holder(queue: str, principal: str) -> str:
    """Returns the name under which a host is counted toward the shared limit on hosts.

    For a principal named `NAMESPACE:name`, that is the namespace. For any other principal it is
    `@principal`, and for a host without a principal it is the host's queue.
    """
    return team_of(principal) or (f"@{principal}" if principal else f"queue {queue}")


class Roster:
    """The hosts of each queue. It is replicated."""

    __slots__ = ("by_queue", "change_count", "held", "hosts", "shared")

    def __init__(self) -> None:
        self.hosts: dict[tuple[str, str], Host] = {}  # by queue and name
        self.by_queue: dict[str, dict[str, Host]] = {}
        self.held = Holdings()  # the number of hosts for each result of `holder()`
        # The host records that the home shard copies to other shards, keyed by "QUEUE NAME".
        # `change_count` counts the changes to this dict.
        self.shared: dict[str, Host] = {}
        self.change_count = 0

    def put(self, host: Host) -> None:
        if (old := self.hosts.get((host.queue, host.name))) is not None:
            self.held.add(holder(old.queue, old.principal), -1)
        self.held.add(holder(host.queue, host.principal), 1)
        self.hosts[host.queue, host.name] = host
        self.by_queue.setdefault(host.queue, {})[host.name] = host
        key, row = f"{host.queue} {host.name}", replace(host, revision=0, missed=())
        if self.shared.get(key) != row:
            self.shared[key] = row
            self.change_count += 1

    def drop(self, host: Host) -> None:
        del self.shared[f"{host.queue} {host.name}"]
        self.change_count += 1
        self.held.add(holder(host.queue, host.principal), -1)
        del self.hosts[host.queue, host.name], self.by_queue[host.queue][host.name]
        if not self.by_queue[host.queue]:
            del self.by_queue[host.queue]


class PassedParents:
    """Each job's started parents that have `Family.is_passed`, by start and then by name.

    They continue one at a time, the last one first. An edit can mark all of a job's started
    parents, and a part must not have to read them all to learn whether it is its parent's turn.
    """

    __slots__ = ("_by_job", "_counts", "_tokens")

    def __init__(self) -> None:
        self._by_job: dict[str, NamedInts] = {}
        self._tokens: dict[str, int] = {}  # by parent
        self._counts: dict[str, int] = {}  # by job

    def put(self, parent: Run) -> None:
        """Indexes a started parent that is new or has changed."""
        self.remove(parent)
        if parent.stage.family is not None and parent.stage.family.is_passed:
            self._tokens[parent.name] = parent.last_token
            self._by_job.setdefault(parent.job, NamedInts()).add(parent.last_token, parent.name)
            self._counts[parent.job] = self._counts.get(parent.job, 0) + 1

    def remove(self, parent: Run) -> None:
        if parent.name not in self._tokens:
            return
        self._by_job[parent.job].remove(self._tokens.pop(parent.name), parent.name)
        self._counts[parent.job] -= 1
        if not self._counts[parent.job]:
            del self._by_job[parent.job], self._counts[parent.job]

    def is_first(self, parent: Run, *, among: int) -> bool:
        """Whether all `among` active runs of a job are passed parents, and this one goes first."""
        if parent.name not in self._tokens or self._counts[parent.job] != among:
            return False
        return self.next_ahead(parent) is None

    def next_ahead(self, parent: Run) -> str | None:
        """The passed parent that continues just before this one, if that is passed too."""
        if parent.name not in self._tokens:
            return None
        found = self._by_job[parent.job].after((parent.last_token, parent.name))
        return None if found is None else found[1]


class Families:
    """Indexes over parent and child runs, derived from the runs.

    Attributes:
        children: the stored children of each parent, in order of creation.
        orphans: evicted parents whose children are still stored.
        lanes: the unfinished children of a job on a host, in no defined order.
        started: parents that have started and not ended.
        passed: those of them that take turns.
        ended: the started parents that the current entry has ended.
    """

    __slots__ = ("children", "ended", "lanes", "orphans", "passed", "started")

    def __init__(self) -> None:
        self.children: dict[str, OrderedSet] = {}
        self.orphans: OrderedSet = {}
        self.lanes: dict[Lane, OrderedSet] = {}
        self.started: OrderedSet = {}
        self.passed = PassedParents()
        self.ended: list[Run] = []

    def put_child(self, run: Run) -> None:
        """Indexes a new or changed child."""
        child = run.origin.child
        assert child is not None, f"{run.name} is no child"
        self.children.setdefault(child.parent, {})[run.name] = None
        if not child.host:
            return
        key = run.job, child.host
        if run.stage.end_time_ms is None:
            self.lanes.setdefault(key, {})[run.name] = None
        else:
            self.leave_lane(key, run.name)

    def leave_lane(self, key: Lane, name: str) -> None:
        if (lane := self.lanes.get(key)) is not None:
            lane.pop(name, None)
            if not lane:
                del self.lanes[key]

    def drop(self, run: Run) -> None:
        """Updates the indexes after a parent or a child is evicted."""
        if (child := run.origin.child) is None:
            if run.name in self.children:
                self.orphans[run.name] = None
            return
        if run.stage.end_time_ms is None:
            self.leave_lane((run.job, child.host), run.name)
        del self.children[child.parent][run.name]
        if not self.children[child.parent]:
            del self.children[child.parent]
            self.orphans.pop(child.parent, None)
