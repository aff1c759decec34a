"""Asks every node for its status, and works out the leader, the quorum and the alarms."""

import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from tocsin.cli._options import Settings
from tocsin.errors import ApiError, NotAllowed, Unavailable
from tocsin.types import ClusterStatus, Member, NodeRole, Restored
lazy from tocsin.client import Client

# A node that takes longer to return its status counts as unreachable.
NODE_TIMEOUT_S = 3.0

# How often to connect to an address that may be a load balancer, to reach a particular node.
CONNECTIONS_MAX = 32

EXIT_DEGRADED = 8


@dataclass(frozen=True)
class Node:
    """One node of the cluster and what it answered; `status` is None if it did not."""

    id: str
    api_address: str
    status: ClusterStatus | None
    learner: bool = False
    indirect: bool = False  # reached at an address that the user gave, not at its own
    refusal: str = ""  # why it did not accept the caller's token
    shard: int | None = None  # to ask the node's process of this shard instead

    @contextlib.contextmanager
    def client(self, settings: Settings) -> Iterator[Client]:
        """A client that is connected to this node, which it knows as `api_address`."""
        for _ in range(CONNECTIONS_MAX):
            with settings.at(self.api_address).client() as client:
                if not self.indirect or client.cluster_status(self.api_address).node_id == self.id:
                    pin = self.shard
                    with contextlib.nullcontext() if pin is None else client._pinned(pin):
                        yield client
                    return
        raise Unavailable(f"{self.api_address} no longer leads to node {self.id}")

    @property
    def role(self) -> NodeRole:
        """The role that the node itself reports."""
        if self.status is None:
            return NodeRole.UNKNOWN
        own = [member.role for member in self.status.members if member.id == self.status.node_id]
        return own[0] if own else NodeRole.UNKNOWN


class Health:
    """The state of a cluster according to its nodes, at least one of which has answered."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes = nodes
        self.answers = [node.status for node in nodes if node.status is not None]
        self.leader = leader_of(self.answers)
        # The leader knows most about the other nodes. Without its answer, any one will do.
        self.best = next((a for a in self.answers if a.node_id == self.leader), self.answers[0])
        self.members = {member.id: member for member in self.best.members}
        self.voters = sum(not node.learner for node in nodes)

    @property
    def voters_up(self) -> int:
        """The nodes that count towards the quorum: they replicate and can vote."""
        return sum(
            not node.learner and not node.status.rejoining and self.is_replicating(node)
            for node in self.nodes
            if node.status is not None
        )

    @property
    def out_of_reach(self) -> list[Node]:
        """From outside the nodes' network: those that did not answer, but are connected."""
        if not self.leader or not any(node.indirect for node in self.nodes):
            return []
        unanswered = (node for node in self.nodes if node.status is None)
        return [n for n in unanswered if n.id in self.members and self.members[n.id].reachable]

    @property
    def warnings(self) -> list[str]:
        """The warnings of all nodes without repeats, since any node may lead a shard."""
        answers = [self.best, *self.answers]
        return list(dict.fromkeys(text for answer in answers for text in answer.warnings))

    @property
    def alarms(self) -> list[str]:
        """The alarms of all nodes without repeats, the leader's first."""
        alarms = list(self.best.alarms)
        for node in self.nodes:
            if node.status is None:
                continue
            # A node with the wrong data blames the healthy ones.
            is_wrong = self.is_stuck(node.id) or self.leader in self.refusals(node.id)
            source = f"stuck node {node.id} reports: " if is_wrong else ""
            alarms += [source + each for each in node.status.alarms if each not in alarms]
            if not self._is_linked(node):
                alarms.append(
                    f"node {node.id}: not connected to leader {self.leader}; check both logs"
                )
        return list(dict.fromkeys(alarms))

    @property
    def restored(self) -> Restored | None:
        known = [answer.restored for answer in self.answers if answer.restored is not None]
        return max(known, key=lambda restored: restored.index, default=None)

    @property
    def awaits_founders(self) -> bool:
        """Whether no reachable node has seen an election, and other founders are unreachable."""
        is_new = not any(answer.term or answer.rejoining for answer in self.answers)
        return is_new and not self.leader and len(self.answers) < len(self.nodes)

    def refusals(self, node_id: str) -> dict[str, str]:
        """Why the node and a running peer refuse each other, by peer. Only one end may know."""
        running = {answer.node_id for answer in self.answers}
        found = {}
        for answer in self.answers:
            for member in answer.members:
                if member.reachable or not member.replication_fault or member.id not in running:
                    continue
                text = f"{answer.node_id} has no link to {member.id}: {member.replication_fault}"
                if answer.node_id == node_id:
                    found[member.id] = text
                elif member.id == node_id:
                    found.setdefault(answer.node_id, text)
        return found

    @property
    def blocking_refusal(self) -> str:
        """One of the refusals, if they keep a running majority from electing a leader."""
        up = {node.status.node_id for node in self.nodes if node.status and not node.learner}
        needed, refused = majority(self.voters), [self.refusals(each) for each in sorted(up)]
        if self.leader or len(up) < needed or any(len(up - set(r)) >= needed for r in refused):
            return ""
        return next(iter(refused[0].values()))

    def why_no_leader(self) -> tuple[str, str]:
        """The likely reason that there is no leader, and the remedy."""
        if refusal := self.blocking_refusal:
            return "the nodes are running, but refuse each other", refusal
        if self.awaits_founders:
            down = ", ".join(node.id for node in self.nodes if node.status is None)
            return (
                "the cluster has not been founded yet",
                f"start {down}: a new cluster waits for all of its founders."
                " If the cluster already exists, check that the right disks are mounted",
            )
        voters, needed = [node for node in self.nodes if not node.learner], majority(self.voters)
        rejoining = [node.id for node in voters if node.status and node.status.rejoining]
        if len(voters) - len(rejoining) < needed:
            return (
                f"{', '.join(rejoining)} cannot vote, and rejoining needs a majority that can",
                "stop all nodes, run tocsin backup extract on a node that kept its data,"
                " and tocsin restore that file on every node",
            )
        up = sum(node.status is not None for node in voters) - len(rejoining)
        counted = f"{len(self.answers)} of {len(self.nodes)} nodes are reachable"
        if rejoining:
            counted += f" ({', '.join(rejoining)} without a vote)"
        return (
            f"{counted}, {needed} are needed",
            "an election takes a second or two; try again, and then check the links between nodes"
            if up >= needed
            else "start the unreachable nodes; if their data is lost,"
            " see tocsin backup extract --help",
        )

    def is_stuck(self, node_id: str) -> bool:
        """Whether the node is known not to store the log. Its data may be another cluster's."""
        member = self.members.get(node_id)
        return member is not None and bool(member.replication_fault)

    def is_replicating(self, node: Node) -> bool:
        return node.status is not None and self._is_linked(node) and not self.is_stuck(node.id)

    def _is_linked(self, node: Node) -> bool:
        """Whether the leader has a link to the node. One that answers clients may have none."""
        member = self.members.get(node.id)
        return not self.leader or node.id == self.leader or member is None or member.reachable


def ask_nodes(settings: Settings) -> list[Node]:
    """Asks every node of the cluster at once; those that do not answer are in the list too.

    Raises:
        tocsin.ConfigError: no cluster can be found in what was given.
        Unavailable: only addresses are known, and none of them answers.
    """
    quick = replace(settings, timeout_s=min(settings.timeout_s, NODE_TIMEOUT_S))
    with quick.client() as client:
        addresses: Mapping[str, str] = client.nodes
        if all(node_id == address for node_id, address in addresses.items()):
            # Only addresses are known, perhaps just one. Get the member list from a node.
            members = client.cluster_status().members
            return _ask_indirectly(quick, list(addresses), _ask_members(quick, members, []))
        nodes = _ask(client, addresses, by_address=False)
        if not any(node.status or node.refusal for node in nodes) and (
            others := client._shard_addresses()
        ):
            with contextlib.suppress(ApiError):  # only home may be down
                return ask_nodes(settings.at(",".join(others)))
    answers = [node.status for node in nodes if node.status is not None]
    newest = max(answers, key=lambda answer: (answer.term, answer.membership_index), default=None)
    if newest is None or (
        {each.id for each in newest.members} >= addresses.keys() and not newest.membership_index
    ):
        return nodes
    return _ask_members(quick, newest.members, nodes)


def require_answer(nodes: Sequence[Node]) -> None:
    """Raises Unavailable unless a node has reported its status."""
    if any(node.status for node in nodes):
        return
    if refusal := next((node.refusal for node in nodes if node.refusal), ""):
        raise Unavailable(refusal, hint="the cluster responds, but refuses this credential")
    known = ", ".join(f"{node.id} ({node.api_address})" for node in nodes)
    raise Unavailable(f"no node is reachable: {known}")


def _ask_members(settings: Settings, members: Sequence[Member], asked: list[Node]) -> list[Node]:
    """The current members, which a cluster file or a credential file may not list."""
    found = {node.id: node for node in asked}
    if addresses := {each.id: each.api_address for each in members if each.id not in found}:
        wider = replace(settings, config=None, endpoints=",".join(addresses.values()))
        with wider.client() as client:
            found |= {node.id: node for node in _ask(client, addresses, by_address=True)}
    return [replace(found[each.id], learner=each.learner) for each in members]


def _ask_indirectly(settings: Settings, given: list[str], nodes: list[Node]) -> list[Node]:
    """Looks behind the given addresses for members that did not answer at their own.

    A tunnel or published port leads to one node. A load balancer chooses for each connection.
    """
    missing = {node.id for node in nodes if not node.status or node.status.node_id != node.id}
    found: dict[str, Node] = {}

    def look(address: str) -> None:
        running: set[str] = set()
        for _ in range(CONNECTIONS_MAX):
            try:
                with settings.at(address).client() as client:
                    answer = client.cluster_status(address)
            except ApiError:
                return
            if answer.node_id in missing:
                found.setdefault(answer.node_id, Node(answer.node_id, address, answer))
            running |= {each.id for each in answer.members if each.reachable}
            if all(node_id in found for node_id in missing & running):
                return

    own = {node.api_address for node in nodes if not node.status or node.id not in missing}
    if missing and (others := [address for address in given if address not in own]):
        with ThreadPoolExecutor(len(others)) as threads:
            list(threads.map(look, others))
    return [
        replace(found[node.id], learner=node.learner, indirect=True) if node.id in found else node
        for node in nodes
    ]


def _ask(client: Client, addresses: Mapping[str, str], *, by_address: bool) -> list[Node]:
    def ask(node_id: str) -> Node:
        try:
            answer = client.cluster_status(addresses[node_id] if by_address else node_id)
        except NotAllowed as error:
            return Node(node_id, addresses[node_id], None, refusal=error.message)
        except ApiError:
            return Node(node_id, addresses[node_id], None)
        return Node(node_id, addresses[node_id], answer)

    with ThreadPoolExecutor(max_workers=len(addresses)) as threads:
        return list(threads.map(ask, addresses))


def leader_of(answers: list[ClusterStatus]) -> str:
    """The leader that a majority follows, or else that of the newest term. Empty if unknown.

    A node that was cut off may still name the leader of an older term, and a node with data from
    before a restore may have a higher term than the cluster.
    """
    followers = Counter((answer.term, answer.leader_id) for answer in answers)
    for answer in answers:
        if answer.leader_id == answer.node_id:
            voters = sum(not member.learner for member in answer.members)
            if followers[answer.term, answer.leader_id] >= majority(max(voters, len(answers))):
                return answer.leader_id
    newest = max(answer.term for answer in answers)
    return max(answer.leader_id for answer in answers if answer.term == newest)


def majority(count: int) -> int:
    """How many of `count` nodes have to be up."""
    return count // 2 + 1
