"""What must hold after every entry, and once the faults have ended."""

from collections import defaultdict

from tests.shards.move_sim.workload import NAMESPACES
from tocsin_node.core import command as c
from tocsin_node.core import transfer
from tocsin_node.core.model import namespace_of
from tocsin_node.core.movement import MoveState, Step
from tocsin_node.core.result import Applied
from tocsin_node.core.sharding import Phase
from tocsin_node.planning import planner


class Checks:
    """Keeps its own record of what the shards have acknowledged."""

    def __init__(self, sim):
        self.sim = sim
        self.newest = {}  # by namespace: the last token, uid or etag, with its shard
        self.owned_until_ms = {}  # by namespace: the time of the last entry of an owner
        self.versions = {}  # by job
        self.decided = defaultdict(list)  # nominal times by job
        self.ends = {}  # by run; None while it has not ended
        self.aborted = set()  # epochs
        self.grant_count = 0

    def after_entry(self, group, commands, results):
        if any(isinstance(command, c.ShardCommand) for command in commands):
            for namespace in NAMESPACES:
                owners = self.owners(namespace)
                assert len(owners) <= 1, f"one owner: {namespace} is in shards {owners}"
        for namespace in filter(group.state.sharding.owns, group.state.sharding.ownership):
            back_ms = self.owned_until_ms.get(namespace, 0) - group.state.time_ms
            assert back_ms <= 0, f"time rises: it went back by {back_ms} ms for {namespace}"
            self.owned_until_ms[namespace] = group.state.time_ms
        for command, result in zip(commands, results, strict=True):
            self.sim.trace(group, command, result)
            if isinstance(result, Applied):
                self._applied(group, command, result.value)
        for run in filter(None, group.state.changed_runs.values()):
            self._saw(run)

    def _saw(self, run):
        end = (run.state, run.end_index) if run.end_time_ms else None
        assert self.ends.get(run.name) in (None, end), f"one outcome: {run.name} ended twice"
        self.ends[run.name] = end

    def owners(self, namespace):
        """A sealed namespace counts, because an abort would make it active."""
        found = []
        for group in filter(lambda group: group.term, self.sim.groups):  # once it is founded
            record = group.state.sharding.ownership.get(namespace)
            if group.state.sharding.owns(namespace) or (record and record.phase is Phase.SEALED):
                found.append(group.id)
        return found

    def _applied(self, group, command, value):
        if isinstance(command, c.Grant):
            self._rises(group, command.run, value.last_token)
            self.grant_count += 1
            self.sim.workload.granted(group, command.run, value.last_token)
        elif isinstance(command, c.CreateJob | c.UpdateJob):
            self._rises(group, command.name, value.version)
            self.versions[command.name] = value.uid, value.version
        elif isinstance(command, c.Complete) and value.end_time_ms:
            self._saw(value)  # its own entry may already have evicted it
        elif isinstance(command, c.AbortDeparture):
            self.aborted.add(command.epoch)
        if isinstance(command, c.Fire | c.UpdateJob):
            job, times = group.state.jobs[command.name], self.decided[command.name]
            for decision in command.decisions:
                last_ms = decision.occurrence_ms or decision.behind_to_ms
                is_new = not times or decision.first_ms > times[-1]
                assert is_new, f"one outcome: {job.name} decided {decision.first_ms} twice"
                times += _nominal_times(job, decision.first_ms - 1, last_ms)

    def _rises(self, group, name, number):
        namespace = namespace_of(name)
        shard, last = self.newest.get(namespace, (group.id, 0))
        rises = number >= last if shard == group.id else number > last
        assert rises, f"numbers rise: {name} got {number} after {last}"
        self.newest[namespace] = group.id, number

    def moves_have_ended(self):
        departures = filter(None, (group.state.moves.departure for group in self.sim.groups))
        return self.sim.groups[0].state.moves.unfinished() is None and all(
            departure.step is Step.ENDED for departure in departures
        )

    def jobs_have_fired(self, since_ms):
        jobs = (job for group in self.sim.groups for job in group.state.jobs.values())
        return all(job.mark_time_ms > since_ms for job in jobs if job.template.schedules)

    def runs_have_ended(self):
        return all(self.ends.values())

    def at_end(self):
        home = self.sim.groups[0].state
        for move in home.moves.history.values():
            was_aborted = move.epoch in self.aborted
            assert was_aborted != (move.state is MoveState.MOVED), f"one decision: {move}"
        for namespace in NAMESPACES:
            placement = home.sharding.directory.get(namespace)
            owner = placement.shard if placement else 0
            assert self.owners(namespace) == [owner], f"one owner: {placement} is wrong"
            for group in self.sim.groups:
                is_left = group.id != owner and transfer.has_data(group.state, namespace)
                assert not is_left, f"no leftovers: shard {group.id} still has {namespace}"
        for group in self.sim.groups:
            phases = {record.phase for record in group.state.sharding.ownership.values()}
            assert not phases & {Phase.QUIET, Phase.SEALED, Phase.RECEIVING}, "no leftovers: phase"
            assert not group.state.transfers.pieces, f"no leftovers: pieces in shard {group.id}"
            assert not group.state.moves.halted, f"no leftovers: shard {group.id} is halted"
        for name, version in self.versions.items():
            state = self.sim.groups[self.owners(namespace_of(name))[0]].state
            job = state.jobs.get(name)
            assert (job and (job.uid, job.version)) == version, f"nothing is lost: {name}"
            due = _nominal_times(job, job.anchor_time_ms, job.mark_time_ms)
            assert self.decided[name] == due, f"one outcome: {name} has undecided occurrences"
            recorded = sum(each.count for each in state.ledger[name].ranges)
            assert recorded == len(due), f"one outcome: the ledger of {name} has {recorded}"


def _nominal_times(job, after_ms, until_ms):
    return list(
        planner.nominal_times(
            job.template, anchor_time_ms=job.anchor_time_ms, after_ms=after_ms, until_ms=until_ms
        )
    )
