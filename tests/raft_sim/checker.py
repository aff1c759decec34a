"""What must hold in every history, looked at after every step of every node.

- Election safety: at most one leader per term; and of its parts, one vote per node and term, and
  terms that never go back, through restarts too.
- Log matching: an index and term name one entry, and one that precedes it.
- No acknowledgement leaves before what it speaks of is durable: the disk records what was synced.
- A leader counts an entry as held by a peer only if the peer has said so in the leader's own term,
  and it is durable there.
- A leader commits by an entry of its own term, and older ones with it.
- A committed entry is durable on a majority of the voters in the leader's log when it is committed,
  no node that holds it ever removes it or loses it in a crash, and every later leader has it
  (leader completeness).
- State machine safety: what nodes apply at an index is the same, and so are their states there.
- No acknowledged proposal vanishes, none that was refused is ever applied, and a read that was
  confirmed covers all that was acknowledged before it began.
"""

from collections.abc import Sequence
from typing import Any

from tocsin_node.raft.configuration import MEMBERSHIP, Configuration
from tocsin_node.raft.storage.journal import Journal, LogEntry

Log = list[LogEntry]


class Violation(AssertionError):
    """A history that must not happen."""


class Checker:
    """What is known of all nodes together. Raises nothing; the first violations are kept."""

    def __init__(self, founders: Sequence[str]) -> None:
        # The committed ones, in order; and all that were ever appended, by index and term.
        self.configurations = [Configuration({node_id: {} for node_id in founders})]
        self.proposed: dict[tuple[int, int], Configuration] = {}
        # What wiped disks held: a leader may count it until it hears of the loss.
        self.lost: dict[str, Log] = {}
        self.violations: list[str] = []
        self.leaders: dict[int, tuple[str, int]] = {}
        self.committed: dict[int, tuple[int, bytes]] = {}
        self._committed_in: dict[int, int] = {}
        self.acked: dict[bytes, int] = {}
        self.acked_max = 0
        self.refused: set[bytes] = set()
        self.applied_at: dict[bytes, int] = {}
        self._entries: dict[tuple[int, int], tuple[bytes, int | None]] = {}
        self._applied: dict[int, tuple[int, tuple[bytes, ...]]] = {}
        self._states: dict[int, int] = {}
        self._votes: dict[tuple[str, int], str] = {}
        self._terms: dict[str, int] = {}
        # What a node has acknowledged to a leader in a term, up to which index.
        self._acks: dict[tuple[str, str, int], int] = {}
        self.durable: dict[str, Log] = {}
        self._written: dict[str, Log] = {}

    def violation(self, what: str) -> None:
        self.violations.append(what)

    # Logs.

    def added(self, node_id: str, journal: Journal, command: bytes, index: int, term: int) -> None:
        if command[:1] == MEMBERSHIP:
            self.proposed[index, term] = Configuration.from_entry(command)
        previous = journal.term_at(index - 1)
        known = self._entries.setdefault((index, term), (command, previous))
        if known != (command, previous):
            self.violation(
                f"log matching: {node_id} adds entry {index} of term {term} after one of term"
                f" {previous}; elsewhere it is another, or follows term {known[1]}"
            )

    def log_of(self, journal: Journal) -> Log:
        return [self._with_payload(*entry) for entry in journal._entries]

    def _with_payload(self, stored, index, term):
        """An evicted entry counts as what was added; `added` checks what is read back and sent."""
        return stored if isinstance(stored, bytes) else self._entries[index, term][0], index, term

    def removed(self, node_id: str, entries: Sequence[LogEntry], *, in_term: int) -> None:
        for command, index, term in entries:
            if in_term < self._committed_in.get(index, 0):
                continue  # A cut-off leader has it removed, and cannot know of the newer one's.
            if self.committed.get(index) == (term, command):
                self.violation(f"{node_id} removes entry {index} of term {term}: it is committed")

    def written(self, node_id: str, journal: Journal) -> None:
        self._written[node_id] = self.log_of(journal)

    def synced(self, node_id: str) -> None:
        if node_id in self._written:
            self.durable[node_id] = self._written.pop(node_id)

    def opened(self, node_id: str, journal: Journal) -> None:
        """After a restart: what was durable and committed must still be there."""
        self._written.pop(node_id, None)
        for command, index, term in self.durable.get(node_id, [])[1:]:
            if index <= journal.first_index:
                continue
            if journal.getCurrentTerm() < self._committed_in.get(index, 0):
                continue  # As in `removed`; the crash may have come in the middle of that.
            if self.committed.get(index) == (term, command) and journal.term_at(index) != term:
                self.violation(f"{node_id} restarts without entry {index}, durable and committed")
        self.durable[node_id] = self.log_of(journal)

    def wiped(self, node_id: str) -> None:
        self._terms.pop(node_id, None)
        self.durable.pop(node_id, None)
        self._written.pop(node_id, None)

    def configuration_of(self, journal: Journal) -> Configuration:
        """The configuration that a log ends with, derived independently of the node."""
        found = [each for each in self.configurations if each.index <= journal.first_index]
        found += [each for (at, term), each in self.proposed.items() if journal.term_at(at) == term]
        return max(found, key=lambda each: each.index)

    # Roles.

    def sent(self, source: str, target: str, message: dict[str, Any]) -> None:
        if message["type"] == "next_node_idx" and message["success"]:
            log = self.durable.get(source)
            if log is None or log[-1][1] < message["next_node_idx"] - 1:
                self.violation(
                    f"{source} acknowledges entry {message['next_node_idx'] - 1} before its disk"
                    " has it"
                )
            told = source, target, message["term"]
            self._acks[told] = max(self._acks.get(told, 0), message["next_node_idx"] - 1)
        if message["type"] == "response_vote":
            voted = self._votes.setdefault((source, message["term"]), target)
            if voted != target:
                self.violation(
                    f"{source} votes in term {message['term']} for {target} after {voted}"
                )

    def in_term(self, node_id: str, term: int) -> None:
        if term < self._terms.get(node_id, 0):
            self.violation(f"{node_id} is in term {term} after {self._terms[node_id]}")
        self._terms[node_id] = term

    def leads(self, node_id: str, life: int, term: int, journal: Journal) -> None:
        if (node_id, term) not in self._votes:
            # Its vote for itself is durable too, and never sent.
            self._votes[node_id, term] = node_id
        elif self._votes[node_id, term] != node_id:
            self.violation(f"{node_id} leads term {term}, and voted for another")
        if node_id not in self.configuration_of(journal).voters:
            self.violation(f"{node_id} leads term {term} and is not a voter")
        known = self.leaders.setdefault(term, (node_id, life))
        if known != (node_id, life):
            self.violation(f"election safety: {node_id} and {known[0]} lead term {term}")
        for index, (entry_term, _) in self.committed.items():
            if self._committed_in[index] > term or index <= journal.first_index:
                continue  # Its votes came late: a newer term has a leader already.
            if journal.term_at(index) != entry_term:
                self.violation(
                    f"leader completeness: {node_id} leads term {term} without entry {index} of"
                    f" term {entry_term}, which is committed"
                )
                break

    def commits(
        self, node_id: str, journal: Journal, first: int, last: int, *, term: int, leads: bool
    ) -> None:
        in_term = term
        if leads and last not in self.committed and journal.term_at(last) not in (None, in_term):
            self.violation(
                f"{node_id} commits up to entry {last} of term {journal.term_at(last)}, and leads"
                f" term {in_term}"
            )
        for index in range(max(first, journal.first_index + 1), last + 1):
            position = index - journal.first_index
            if position >= len(journal._entries):
                self.violation(f"{node_id} commits entry {index}, which it does not have")
                return
            command, _, term = self._with_payload(*journal._entries[position])
            known = self.committed.get(index)
            if known is None:
                if not leads:
                    self.violation(f"{node_id} commits entry {index}, and no leader did")
                self.committed[index] = (term, command)
                self._committed_in[index] = in_term
                if command[:1] == MEMBERSHIP:
                    self.configurations.append(self.proposed[index, term])
            elif known != (term, command):
                self.violation(
                    f"{node_id} commits entry {index} of term {term}, which is committed as one of"
                    f" term {known[0]}"
                )
        if leads and last > journal.first_index:
            self._check_durable(node_id, last, self.configuration_of(journal).voters)

    def _check_durable(self, leader_id: str, index: int, voters: Sequence[str]) -> None:
        if index not in self.committed:
            return
        term = self.committed[index][0]
        holders = [node_id for node_id in voters if self._stored(node_id, index, term)]
        if 2 * len(holders) <= len(voters):
            self.violation(
                f"{leader_id} commits entry {index} of term {term}, durable on {holders} only"
            )

    def _stored(self, node_id: str, index: int, term: int) -> bool:
        logs = self.durable.get(node_id), self.lost.get(node_id)
        return any(log and _holds(log, index, term) for log in logs)

    def counts(self, leader_id: str, peer_id: str, journal: Journal, index: int, term: int) -> None:
        """A leader takes it that a peer holds its log up to an index."""
        if self._acks.get((peer_id, leader_id, term), 0) < index:
            self.violation(
                f"{leader_id} counts entry {index} as held by {peer_id}, which has not said so in"
                f" term {term}"
            )
        if self._terms.get(peer_id, 0) > term or index <= journal.first_index:
            return  # A newer leader may have had it replaced since; or it is in a snapshot.
        entry_term = journal.term_at(index)
        if entry_term is None or not self._stored(peer_id, index, entry_term):
            self.violation(
                f"{leader_id} counts entry {index} of term {entry_term} as held by {peer_id}"
            )

    # State machines.

    def applies(self, node_id: str, index: int, stamp_ms: int, commands: Sequence[bytes]) -> None:
        entry = (stamp_ms, tuple(commands))
        if self._applied.setdefault(index, entry) != entry:
            self.violation(f"state machine safety: {node_id} applies another entry {index}")
        for command in commands:
            if self.applied_at.setdefault(command, index) != index:
                self.violation(f"{command!r} is applied at {self.applied_at[command]} and {index}")
            if command in self.refused:
                self.violation(f"{command!r} was refused, and is applied at {index}")

    def state(self, node_id: str, index: int, state: int) -> None:
        if self._states.setdefault(index, state) != state:
            self.violation(f"state machine safety: {node_id} is in another state at {index}")

    # Clients.

    def acknowledge(self, command: bytes, index: object) -> None:
        assert isinstance(index, int)
        self.acked[command] = index
        self.acked_max = max(self.acked_max, index)
        if self.applied_at.get(command) != index:
            self.violation(f"{command!r} is acknowledged at {index}, and was not applied there")

    def refuse(self, command: bytes) -> None:
        self.refused.add(command)
        if command in self.applied_at:
            self.violation(f"{command!r} is refused, and was applied")

    def read(self, node_id: str, index: int, *, acked_before: int) -> None:
        if index < acked_before:
            self.violation(
                f"{node_id} reads at {index}, and {acked_before} was acknowledged before"
            )

    def confirmed(self, node_id: str, term: int, *, newest_before: int) -> None:
        if term < newest_before:
            self.violation(
                f"{node_id} is confirmed in term {term}, and term {newest_before} had a leader"
            )

    def final(self, node_id: str, values: dict[bytes, int]) -> None:
        """At the end, when all nodes have all entries."""
        missing = [command for command, index in self.acked.items() if values.get(command) != index]
        if missing:
            self.violation(f"{node_id} has lost {len(missing)} acknowledged, as {missing[0]!r}")


def _holds(log: Log, index: int, term: int) -> bool:
    position = index - log[0][1]
    return position <= 0 or (position < len(log) and log[position][2] == term)
