"""Grants runs in the log entry that creates or frees them. Its state lasts for one term.

A run that travels alone pays for whole entries, and an ordinary grant takes one of its own. So the
leader predicts which runs a proposal makes ready, and appends their grants to it. Those are the
runs of triggers and fires, and for a success, its followers and the next run of its key.

The state machine checks these grants like any other, so a wrong prediction costs only time. It does
not check fairness. A run is therefore granted ahead only if the dispatcher would choose it next:

    - No ready run waits for its worker, and no blocked run waits for its job or key.
    - The runs of one proposal are taken in the order of ready.py.
    - A run that is left to the dispatcher has no ticket until its entry is applied. Until then, its
      proposal *claims* what the run will wait for, and no other run is granted that ahead.
"""

from collections import Counter
from dataclasses import dataclass, field

from tocsin_node.core.job_traits import has_gates
from tocsin_node.core.model import Overlap, Run, Scope, ScopeKind, namespace_of
from tocsin_node.core.rules.hooks.waiting_keys import keyless_scope, turn_scope
from tocsin_node.core.rules.policies import order
from tocsin_node.core.store.counters import key_scope
from tocsin_node.leader.dispatch import expected, features
from tocsin_node.leader.dispatch.capacity import JOB
from tocsin_node.leader.dispatch.expected import Commands
from tocsin_node.leader.dispatch.placement import Batch, Placement
from tocsin_node.leader.dispatch.ready import (
    BEHIND,
    BLOCKED,
    NAMESPACE,
    NOWHERE,
    QUEUE,
    SKIPS_MAX,
    Offer,
    Pool,
    Ticket,
)
from tocsin_node.leader.dispatch.sessions import Session, Sessions
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice

Claim = Offer | Scope  # the workers that a run waits for, or its job or concurrency key


@dataclass(slots=True, eq=False)
class Choice:
    """The grants of one proposal, and the claims of its other runs.

    Attributes:
        unread: commands whose runs are not predicted. Their claims are found only when another
            proposal asks, because a herd seldom needs them.
        ending: the runs that succeed in this proposal, by name.
        freed: how many places these runs leave in each concurrency key.
    """

    batches: dict[Session, Batch] = field(default_factory=dict)
    claims: set[Claim] = field(default_factory=set)
    unread: Commands = ()
    ending: dict[str, Run] = field(default_factory=dict)
    freed: dict[Scope, int] = field(default_factory=dict)


class Ahead:
    """Chooses the grants of proposals. Pass each choice to `end` when its proposal ends."""

    def __init__(self, replica: Replica, placement: Placement) -> None:
        self._replica, self._placement = replica, placement
        self._ready, self._capacity = placement.ready, placement.capacity
        self._claiming: dict[Choice, None] = {}  # the proposals in flight that leave runs

    def leave(self, commands: Commands) -> Choice:
        """Leaves all runs of these triggers or fires to the dispatcher."""
        choice = Choice(unread=commands)
        self._claiming[choice] = None
        return choice

    def end(self, choice: Choice) -> None:
        self._claiming.pop(choice, None)

    def for_new_runs(self, sessions: Sessions, commands: Commands) -> Choice:
        """Chooses workers for the runs that triggers or fires will create."""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        runs: list[Run] = []
        uncertain = []
        for command in commands:
            created = expected.created(state, command, now_ms)
            if created is None:
                uncertain.append(command)
            else:
                runs += created
        choice = self.leave(uncertain) if uncertain else Choice()
        self._choose(sessions, choice, self._with_new_tickets(runs))
        return choice

    def for_successes(self, sessions: Sessions, ending: dict[str, Run]) -> Choice:
        """Chooses workers for the followers of these runs, and for the next runs of their keys."""
        state, choice = self._replica.state, Choice(ending=ending)
        followers: list[Run] = []
        for run in ending.values():
            followers += expected.followers(state, run)
            if run.template.concurrency_key and not self._frees_its_job(run):
                key = ScopeKind.KEY, state.lines.key_of(run)
                choice.freed[key] = choice.freed.get(key, 0) + 1
        waiting = [(key, each) for key in choice.freed for each in self._next_of_key(choice, key)]
        runs = [(ticket, state.runs[ticket.run]) for _, ticket in waiting]
        self._choose(sessions, choice, runs + self._with_new_tickets(followers))
        for key, ticket in waiting:
            if ticket.place is BLOCKED:
                self._placement.put_back(ticket, key)
        return choice

    def _frees_its_job(self, run: Run) -> bool:
        """Whether runs wait for this one because of its job. They compete for its key too."""
        scopes = (JOB, run.job), keyless_scope(run.job), turn_scope(run.name)
        return any(map(self._placement.has_blocked, scopes))

    def _next_of_key(self, choice: Choice, key: Scope) -> list[Ticket]:
        """The runs that get the freed places of a key, unless only the ready order can tell."""
        placement = self._placement
        in_line = placement.ticket_of(self._next_in_line(choice, key) or "")
        if in_line is not None and in_line.place is BEHIND:
            return [] if placement.has_blocked(key) else [in_line]
        return placement.take_blocked(key, choice.freed[key])

    def _next_in_line(self, choice: Choice, key: Scope) -> str | None:
        names = order.line(self._replica.state, key[1])
        return next((name for name in names if name not in choice.ending), None)

    def _with_new_tickets(self, runs: list[Run]) -> list[tuple[Ticket, Run]]:
        state, found = self._replica.state, {}
        for run in runs:
            if run.name in state.runs or self._placement.place_of(run.name) is not NOWHERE:
                continue  # The request is a repeat.
            spec, origin, namespace = run.template, run.origin, namespace_of(run.job)
            priority = spec.priority if origin.priority is None else origin.priority
            priority = state.access.capped_priority(namespace, priority)
            payload = state.payload_of(run)
            ticket = Ticket(
                origin.due_time_ms, 0, run.name, run.job, namespace, spec, priority, len(payload)
            )
            ticket.features = features.required_by(run, payload)
            if spec.concurrency_key:
                ticket.key = ScopeKind.KEY, state.lines.key_of(run)
            found[run.name] = ticket, run
        return list(found.values())

    def _choose(self, sessions: Sessions, choice: Choice, runs: list[tuple[Ticket, Run]]) -> None:
        if not runs:
            return
        if len(runs) > 1:
            runs = self._in_dispatch_order(runs)
        self._ready.skips_left = SKIPS_MAX
        is_current, gathers = self._placement.is_current(), self._replica.gathering.is_active()
        time_slice = TimeSlice(self._replica.clock)
        for ticket, run in runs:
            if (blocker := self._blocker(choice, ticket, run)) is not None:
                self._claim(choice, blocker)
                continue
            pool = self._ready.pool_of(ticket.spec, ticket.features)
            may_start = is_current and self._is_simple(run) and self._has_room(ticket)
            session = None
            if may_start and not time_slice.expired():
                session = self._idle_session(sessions, pool, ticket)
            if session is None:
                self._claim(choice, (JOB, ticket.job), ticket.key, *pool.offers)
                continue
            batch = self._add(choice, session, ticket)
            pool.due_time_ms = self._replica.clock.now_ms()
            # Under heavy load (see `Gathering`), keep choosing the same worker until this batch has
            # taken half of its free slots, so that fewer messages are sent.
            if not gathers or len(batch.tickets) >= session.free():
                sessions.end_turn(session)
        for session in choice.batches if gathers else ():
            sessions.end_turn(session)

    def _in_dispatch_order(self, runs: list[tuple[Ticket, Run]]) -> list[tuple[Ticket, Run]]:
        """Sorts by priority. Within that, namespaces take turns, and so do the jobs of each."""
        by_due_time = sorted(runs, key=lambda each: each[0].due_time_ms)
        rounds = _Turns()
        by_round = sorted(by_due_time, key=lambda each: rounds.take(each[0].priority, each[0].job))
        turns = _Turns()

        def place(each: tuple[Ticket, Run]) -> tuple[int, int, int]:
            priority, namespace = each[0].priority, each[0].namespace
            turn = turns.take(priority, namespace)
            return -priority, turn, self._ready.turn_number(priority, namespace)

        return sorted(by_round, key=place)

    def _blocker(self, choice: Choice, ticket: Ticket, run: Run) -> Scope | None:
        """The run's job or key, if that blocks the run or another run waits for it."""
        job, key, is_new = (JOB, ticket.job), ticket.key, ticket.place is NOWHERE
        has_blocked = self._placement.has_blocked
        if has_blocked(job) or not self._capacity.job_admits(run):
            return job
        if run.template.overlap is Overlap.PER_KEY and has_blocked(keyless_scope(ticket.job)):
            return job
        if is_new and self._is_claimed(job):
            return job
        if key is None:
            return None
        if not self._capacity.key_admits(run, key, inherits=choice.freed.get(key, 0) > 0):
            return key
        if run.template.overlap is Overlap.IN_ORDER:
            if self._next_in_line(choice, key) not in (None, run.name):
                return key
            if not is_new:
                return None  # The runs that have claimed the key will join the end of its line.
        return key if (is_new and has_blocked(key)) or self._is_claimed(key) else None

    def _is_simple(self, run: Run) -> bool:
        """Whether any worker may take a run, without the checks that only `Picker` makes."""
        if run.stage.attempts or run.origin.event or has_gates(run.template):
            return False
        return not has_gates(self._replica.state.jobs[run.job].template)

    def _has_room(self, ticket: Ticket) -> bool:
        scopes = (QUEUE, ticket.spec.queue), (NAMESPACE, ticket.namespace)
        return self._ready.closed.isdisjoint(scopes) and all(map(self._capacity.room, scopes))

    def _idle_session(self, sessions: Sessions, pool: Pool, ticket: Ticket) -> Session | None:
        """The least loaded session that can take a run of a pool at once.

        Returns None if no session has room, or if other runs may be waiting for the chosen one. A
        resting worker is prompted instead, and can answer while the run is being created.
        """
        ready = self._ready
        free = [(found, offer) for offer in pool.offers if (found := sessions.least_loaded(offer))]
        if not free:
            return None
        (load, _, session), offer = min(free)
        if session.free() <= 0 or self._placement.prompts.delays(session, load, pool):
            return None
        if session.has_lone_start:
            return None  # `pick` waits until that run has started.
        if session.worker_id in sessions.failures.suspects:
            now_ms = self._replica.clock.now_ms()
            if sessions.failures.has_streak(session, ticket.spec, now_ms, may_probe=True):
                return None  # `pick` looks for a better worker.
        is_unwanted = ready.next_queue(offer) is None and ready.skips_left > 0
        return session if is_unwanted and not self._is_claimed(offer) else None

    def _add(self, choice: Choice, session: Session, ticket: Ticket) -> Batch:
        batch = choice.batches.get(session) or choice.batches.setdefault(session, Batch(session))
        self._placement.add_granting(batch, ticket)
        for scope in (QUEUE, ticket.spec.queue), (NAMESPACE, ticket.namespace):
            if self._capacity.has_limits(scope):
                self._capacity.reserve(scope, 1, batch.reserved)
        batch.count(1, ticket.size_bytes)
        if ticket.key in choice.freed:
            choice.freed[ticket.key] -= 1
        return batch

    def _claim(self, choice: Choice, *claims: Claim | None) -> None:
        choice.claims.update(filter(None, claims))
        self._claiming[choice] = None

    def _is_claimed(self, claim: Claim) -> bool:
        for choice in self._claiming:
            if choice.unread:
                self._read_claims(choice)
            if claim in choice.claims:
                return True
        return False

    def _read_claims(self, choice: Choice) -> None:
        names = expected.jobs_of(choice.unread, self._replica.clock.now_ms())
        choice.unread = ()
        for job in filter(None, map(self._replica.state.jobs.get, names)):
            choice.claims.add((JOB, job.name))
            choice.claims.update(self._ready.pool_of(job.template).offers)
            if (key := key_scope(job.name, job.template)) is not None:
                choice.claims.add(key)


class _Turns:
    """Numbers the runs of each job or namespace, separately for each priority."""

    def __init__(self) -> None:
        self._taken = Counter[tuple[int, str]]()

    def take(self, priority: int, name: str) -> int:
        self._taken[priority, name] += 1
        return self._taken[priority, name]
