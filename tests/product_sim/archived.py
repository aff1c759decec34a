"""Plays the sharded or the long simulation with archives, and judges each node's at the end.

The expected records come from the handlers, and from a witness that sees every write to the tables
of jobs and runs. Neither uses the archive's feed.

In two seeds of three, lowered bounds make a few runs a backlog, for which the archives wait.
"""

import contextlib
import random
import sys
from collections import Counter, defaultdict
from dataclasses import replace
from unittest import mock

from tests.product_sim import site
from tests.product_sim.actions import jobs, runs
from tests.product_sim.long import simulation as long
from tests.product_sim.replicas import _Table
from tests.product_sim.sharded import busy, cluster
from tests.scheduler_sim.nodes import Node
from tests.support.bounds import lowered
from tocsin_node.archive import archive, backlog, feed, postponed, reading, removing, upkeep
from tocsin_node.archive.database import Database
from tocsin_node.archive.records import decode_job, decode_run
from tocsin_node.config._sections import ArchiveConfig
from tocsin_node.core import snapshot
from tocsin_node.core.model import Job, changed
from tocsin_node.core.rules.pipelines.handovers import without_copy
from tocsin_node.security import node_proof

SETTLES_WITHIN = 6.0


def play_sharded(seed):
    """Returns what was compared. n3 loses nothing, so no gap may be left."""
    sim = _Sharded(seed, (), False)
    sim.actions += [jobs.recreate, _prune, _prune, jobs.edit, runs.retry]
    with cluster.stand_ins(sim), _Archives(sim).installed():
        return sim.play().archives.counts


def play_long(seed):
    """Only leaders apply entries here, so a kill can leave a gap that no peer fills."""
    sim = _Long(seed, (), False)
    with lowered(long.OTHER_BOUNDS), _Archives(sim, ("90d", "900d")[seed % 2]).installed():
        return sim.play().archives.counts


@jobs.uses("after", "needs")
async def _prune(sim, job):
    await sim.user_of(job).delete_job(job, cancel_active_runs=True, keep_archived_runs=True)
    await jobs._store(sim, [job])


class _Sharded(busy.Simulation):
    def random_steps(self):
        for _ in range(4):
            self.later(self.rng.uniform(1, 12), self._strike)
        super().random_steps()

    def _strike(self):
        """Kills a follower, which returns through a snapshot. n1 also loses its file."""
        group, node_id = self.rng.choice(self.cluster.live), self.rng.choice(("n1", "n2"))
        if node_id == "n1":
            self.archives.files[node_id].close()
        if group.leader not in (None, group.nodes[node_id]) and len(group.log.up) == 3:
            self.has_had_faults = True
            group.kill(group.nodes[node_id], silent=False, restart_after=None)
            self.later(self.rng.uniform(0, 3), self._return, group, node_id)

    def _return(self, group, node_id):
        if not group.is_removed and group.nodes[node_id].dead:
            node = group.nodes[node_id] = group._start(node_id)
            data = snapshot.snapshot(self.replicas._state(group.shard))
            node.loop.perform(node.group.replica.restore(snapshot.loading._split(data)))

    def recover(self):
        super().recover()
        self.archives.end_backlogs()
        self.run_for(SETTLES_WITHIN)
        owners = {team: self.cluster.groups[n] for team, n in self.replicas.owners.items()}
        results = {(call.run, call.token): call.result for call in self.history.starts}
        self.archives.compare(owners, results=results, allows_gaps=False)


class _Long(long.Simulation):
    def recover(self):
        self.cluster.send_snapshots()
        self.archives.end_backlogs()
        self.run_for(SETTLES_WITHIN)
        owners = dict.fromkeys(site.TEAMS, self.cluster)
        self.archives.compare(owners, restores_ms=self.history.restores_ms)


class _Archives:
    def __init__(self, sim, retention="90d"):
        sim.archives, self._sim = self, sim
        settings = ArchiveConfig(enabled="true", retention=retention)
        sim.config = replace(sim.config, archive=settings)
        self.files = defaultdict(Database)  # by node; its shards and its lives share one
        self.counts = Counter()
        self._unreadable = []  # postponed runs that memory lacked
        self._ends = defaultdict(dict)  # by name and creation index, then by end index
        self._versions = defaultdict(dict)  # by job, then by version

    @contextlib.contextmanager
    def installed(self):
        build, report = Node.__init__, _Table._report

        def build_node(node, *args, **kwargs):
            build(node, *args, **kwargs)
            node.server._peers.certificates = cluster._CERTIFICATES
            node.server._peers.register(node.port)
            node.loop.call_soon(node.server.archives.start, self.files[node.id])
            node.group.replica.subscribe(lambda _: self._check_postponed(node.group))

        def witness(table, name, record):
            report(table, name, record)
            if record is not None and table.stored is not None:
                self._stored(record)

        with (
            mock.patch.object(Node, "__init__", build_node),
            mock.patch.object(_Table, "_report", witness),
            mock.patch.multiple(node_proof, make=lambda *_: (b"", b""), sender=lambda *_: "n1"),
            mock.patch.object(archive, "WRITE_EVERY_S", 0.1),
            mock.patch.multiple(upkeep, PAUSE_S=0.3, ASK_EVERY_MS=1_500),
            mock.patch.object(feed, "BATCH_BYTES", 1_000),
            mock.patch.object(reading, "BATCH_BYTES", 5_000),
            mock.patch.object(removing, "STEP_ROWS", 5),
            self._with_backlogs(),
        ):
            try:
                yield
            finally:
                for file in self.files.values():
                    file.close()

    @contextlib.contextmanager
    def _with_backlogs(self):
        rng = random.Random(self._sim.seed)
        with (
            mock.patch.multiple(
                backlog,
                LATE_MS=0,
                LATE_RUNS_MIN=rng.choice((1, 3)) if self._sim.seed % 3 else sys.maxsize,
                CALM_MS=rng.choice((300, 2_000)),
            ),
            mock.patch.multiple(
                postponed,
                WAIT_MS_MAX=rng.choice((1_000, 4_000, 60_000)),
                WAIT_BYTES_MAX=rng.choice((10_000, 1_000_000)),
                ROUND_BYTES=rng.choice((3_000, 1_000_000)),
                SORTED_AT_ONCE=3,
            ),
        ):
            yield

    def end_backlogs(self):
        backlog.LATE_RUNS_MIN = sys.maxsize

    def _check_postponed(self, group):
        """Readers rely on memory for the postponed runs."""
        waiting, stored = group.archive._postponed, group.replica.state.runs
        if waiting.is_in_memory:
            for part in waiting.parts:
                self.counts["postponed"] += len(part.runs)
                self._unreadable += [n for n, run in part.runs.items() if stored.get(n) != run]

    def _stored(self, record):
        if isinstance(record, Job):
            self._versions[record.name][record.version] = record
        elif record.end_time_ms is not None:
            ends = self._ends[record.name, record.create_index]
            record = without_copy(record)  # The archive has the upstream run itself.
            first = ends.setdefault(record.end_index, record)
            if record.hand_retry_count > first.hand_retry_count:  # it ended twice in one entry
                ends[record.end_index] = record
            elif record.stage.followed_by and not first.stage.followed_by:
                ends[record.end_index] = changed(first, followed_by=record.stage.followed_by)

    def compare(self, owners, *, results=None, restores_ms=(), allows_gaps=True):
        assert not self._unreadable, f"seed {self._sim.seed}: {self._unreadable[0]} left memory"
        for team, group in owners.items():
            for node in group.nodes.values():
                state, sql = node.group.replica.state, self.files[node.id].sql
                coverage = node.group.archive.known_coverage(team)
                where = f"seed {self._sim.seed}, {node.id}, {coverage}"
                assert allows_gaps or coverage == (0, 0, []), where
                self.counts["gaps"] += len(coverage.gaps)
                # Jobs still fire, so the last moments may not have been written.
                now_ms = self._sim.history.now_ms
                coverage.gaps.append((min(state.time_ms + 1, now_ms - 1_000), now_ms))
                seen = sql, state, team, coverage, where
                self._compare_runs(*seen, results=results, restores_ms=restores_ms)
                self._compare_definitions(*seen)

    def _compare_runs(self, sql, state, team, coverage, where, *, results, restores_ms):
        def era(run):
            return sum(time_ms <= run.end_time_ms for time_ms in restores_ms)

        def is_live(run):
            is_kept = state.removed.keeps(run.job, run.uid)
            return is_kept or ((job := state.job(run.job)) is not None and job.uid == run.uid)

        def removes(deletion, run):
            """A deletion also takes the runs that end after it, until a restore undoes it."""
            is_undone = any(deletion.update_time_ms < ms <= run.end_time_ms for ms in restores_ms)
            return deletion.version > run.end_index or (deletion.uid == run.uid and not is_undone)

        found = {}
        rows = sql.execute("SELECT record, is_imported FROM runs WHERE namespace = ?", (team,))
        for record, is_imported in rows.fetchall():
            run = decode_run(record)
            key = run.name, run.create_index, era(run)
            assert key not in found, f"{where}: {run.name} is doubled"
            assert is_live(run), f"{where}: {run.name} was deleted"
            ended = self._ends[key[:2]][run.end_index]
            assert is_imported or run == ended, f"{where}: {run.name} differs"
            if results is not None and run.state == "SUCCEEDED" and not run.is_parent:
                assert run.result == results[run.name, run.last_token], where
            found[key] = run
        for key, ends in self._ends.items():
            for run in {era(run): run for _, run in sorted(ends.items())}.values():
                deletions = (each for each in self._versions[run.job].values() if each.deleted)
                if site.team_of(run.job) != team:
                    continue
                is_kept = state.removed.keeps(run.job, run.uid)
                self.counts["kept"] += is_kept
                if not is_kept and (not is_live(run) or any(removes(d, run) for d in deletions)):
                    self.counts["deleted"] += 1
                elif _covers(coverage.runs_since_ms, coverage.gaps, run.end_time_ms):
                    assert found.get((*key, era(run))) == run, f"{where}: {run} is missing"
                    self.counts.update(runs=1, retried=len(ends) > 1, restored=era(run) > 0)
        (held,) = sql.execute("SELECT total(length(record)) FROM runs").fetchone()
        assert sql.execute("SELECT total(bytes) FROM usage WHERE kind = 'runs'").fetchone() == (
            held,
        )

    def _compare_definitions(self, sql, state, team, coverage, where):
        for name, versions in self._versions.items():
            if site.team_of(name) != team:
                continue
            rows = sql.execute(
                "SELECT record, replaced_ms, action, principal FROM definitions WHERE job = ?",
                (name,),
            ).fetchall()
            current = [decode_job(row[0]).version for row in rows if row[1] is None]
            live = state.job(name)
            assert current == ([live.version] if live else []), f"{where}: {name} is {current}"
            edits = [(decode_job(row[0]), row[3]) for row in rows if row[2] != "restore"]
            for job in versions.values():
                if _covers(coverage.definitions_since_ms, coverage.gaps, job.update_time_ms):
                    same = [each for each in edits if each[0].version == job.version]
                    shown = [(each.spec, each.deleted) for each, _ in same]
                    assert shown == [(job.spec, job.deleted)], f"{where}: {job} is missing"
                    assert same[0][1] or not (job.deleted or job.version == job.uid), where
                    self.counts["definitions"] += 1


def _covers(since_ms, gaps, time_ms):
    return time_ms >= since_ms and not any(start <= time_ms <= end for start, end in gaps)
