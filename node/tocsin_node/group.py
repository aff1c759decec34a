"""One node's part of a Raft group: the replica, the Raft engine and the leader loops."""

import contextlib
from collections.abc import Awaitable, Callable

from tocsin._transport import dev_folder
from tocsin_node.archive.archive import Archive
from tocsin_node.clock import Clock, ClusterClock, HostClock
from tocsin_node.config import Config
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.compat import FIRST_RELEASED_SCHEMA
from tocsin_node.core.schemas import FLOOR
from tocsin_node.fitness import NodeFitness
from tocsin_node.leader.alarm_events import AlarmEvents
from tocsin_node.leader.backfills import Backfills
from tocsin_node.leader.bulk import BulkOperations
from tocsin_node.leader.byte_limits import ByteLimitKeeper
from tocsin_node.leader.clock_keeper import ClockKeeper
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.erasures import Erasures
from tocsin_node.leader.held_retries import HeldRetries
from tocsin_node.leader.hosts import Hosts
from tocsin_node.leader.incidents import Incidents
from tocsin_node.leader.job_cleaner import JobCleaner
from tocsin_node.leader.late_events import LateEvents
from tocsin_node.leader.leadership import Leadership
from tocsin_node.leader.leases import Leases
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.leader.merged_periods import MergedPeriods
from tocsin_node.leader.needs import Needs
from tocsin_node.leader.parents import Parents
from tocsin_node.leader.passed_parents import PassedParents
from tocsin_node.leader.paused_restore import safe_mode_ended
from tocsin_node.leader.pauses_and_deadlines import PauseAndDeadlineLoop
from tocsin_node.leader.resumer import Resumer
from tocsin_node.leader.retirements import Retirements
from tocsin_node.leader.self_check import SelfCheck
from tocsin_node.leader.start_deadlines import Deadlines
from tocsin_node.leader.ticker import Ticker
from tocsin_node.leader.updates import Updates
from tocsin_node.leader.upgrade import Upgrade
from tocsin_node.leader.watchdog import Watchdog
from tocsin_node.leader.withheld import WithheldRuns
from tocsin_node.leader.zones import ZoneKeeper
from tocsin_node.monitoring.metrics import Load
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.errors import JournalFailed, StartRefused
from tocsin_node.raft.options import RaftOptions
from tocsin_node.replica import Changes, Replica
from tocsin_node.schedule import ZoneDatabase
from tocsin_node.security.certs import CertificateError, TlsFiles, ensure, node_files


class RaftGroup:
    """Builds and connects the parts. `Server` starts and stops them, and describes the
    arguments.
    """

    def __init__(
        self,
        config: Config,
        node_id: str,
        *,
        on_fatal: Callable[[BaseException], None],
        on_serving: Callable[[bool], Awaitable[None]],
        clock: Clock | ClusterClock | None = None,
        rejoin: bool = False,
        make_engine: Callable[[Replica], Engine] | None = None,
        zones: ZoneDatabase | None = None,
    ) -> None:
        own_clock = not isinstance(clock, ClusterClock)
        if not isinstance(clock, ClusterClock):
            clock = ClusterClock(
                clock or HostClock(),
                node_id=node_id,
                max_skew_ms=config.raft.max_clock_skew_ms,
                # A laptop that sleeps pauses its virtual machines, and nobody watches for alarms.
                follows_jumps=dev_folder.is_cluster(config.cluster_id, config.node_ids),
            )
        self.replica = Replica(config, clock)
        self.fitness = NodeFitness(self.replica, node_id, zones=zones)
        self.zones = ZoneKeeper(self.replica, self.fitness.zones)
        if make_engine is not None:
            self.engine = make_engine(self.replica)
        else:
            self.engine = _engine(self.replica, self.fitness, node_id, on_fatal, rejoin=rejoin)
            self._unsubscribe = self.replica.subscribe(self._follow_schema)
        self.replica.attach(self.engine)
        if own_clock:
            self._follow_voters()
            self.engine.members.listeners.append(self._follow_voters)
        self.archive = Archive(self.replica, node_id)
        self.engine.before_snapshot = self.archive.before_snapshot
        self.leases = Leases(self.replica)
        self.dispatcher = Dispatcher(self.replica, self.leases)
        ticker = Ticker(
            self.replica,
            proposer=self.dispatcher,
            may_plan_zones=lambda: self.fitness.may_plan_zones,
        )
        self.dispatcher.upcoming = ticker.backlog
        ticker.is_crowded = self.dispatcher.is_crowded
        self.hosts = Hosts(self.replica, self.dispatcher.sessions)
        self.incidents = Incidents(self.replica, self.dispatcher.sessions)
        self.needs = Needs(self.replica)
        self.upgrade = Upgrade(self.replica)
        job_loops = (
            self.dispatcher,
            Deadlines(self.replica),
            Parents(self.replica),
            self.hosts,
            ticker,
            Watchdog(self.replica),
            PauseAndDeadlineLoop(self.replica, may_plan_zones=lambda: self.fitness.may_plan_zones),
            JobCleaner(self.replica),
            Retirements(self.replica),
            MergedPeriods(self.replica),
            Updates(self.replica),
            WithheldRuns(self.replica),
            HeldRetries(self.replica),
            PassedParents(self.replica),
            self.needs,
        )
        own_work = (
            *job_loops,
            Resumer(self.replica, job_loops),
            AlarmEvents(self.replica),
            LateEvents(self.replica),
            self.incidents,
            BulkOperations(self.replica, may_plan_zones=lambda: self.fitness.may_plan_zones),
            Backfills(self.replica),
        )
        self.leadership = Leadership(
            self.replica,
            fitness=self.fitness,
            loops=(
                ClockKeeper(self.replica, self.fitness),
                # Before the ticker, so that a restored older backup catches up by today's rules.
                self.upgrade,
                self.leases,
                *map(self.outside_safe_mode, own_work),
                ByteLimitKeeper(self.replica),
                Erasures(self.replica),
                self.zones,
                self.outside_safe_mode(
                    SelfCheck(self.replica, self.leases, self.dispatcher, ticker)
                ),
            ),
            on_serving=on_serving,
            on_fatal=on_fatal,
        )

    def outside_safe_mode(self, loop: LeaderLoop) -> LeaderLoop:
        """Makes a loop wait while the cluster is in safe mode, and returns it."""
        loop.waits_for = lambda: safe_mode_ended(self.replica)
        return loop

    def _follow_voters(self) -> None:
        self.replica.clock.set_voters(self.engine.members.voters)

    def _follow_schema(self, changes: Changes) -> None:
        if changes.state.schema > FIRST_RELEASED_SCHEMA:
            with contextlib.suppress(JournalFailed):  # On a full disk, the next entry tries again.
                self.engine.forbid_downgrade()
                self._unsubscribe()

    def load(self) -> Load:
        """Worker capacity and backlog, for metrics."""
        workers, holders = self.dispatcher.sessions, self.dispatcher.holders
        stuck = [workers.info(each) for each in workers if each.stuck]
        return Load(
            workers=len(workers),
            slots=sum(worker.slots for worker in workers),
            busy=sum(map(workers.busy, filter(None, map(workers.get, holders)))),
            # A stuck slot is also busy until its lease has expired.
            stuck=sum(max(0, min(each.stuck, each.slots - each.busy)) for each in stuck),
            oldest_due_time_ms=self.dispatcher.oldest_due_time_ms(),
        )


def _engine(
    replica: Replica,
    fitness: NodeFitness,
    node_id: str,
    on_fatal: Callable[[BaseException], None],
    *,
    rejoin: bool,
) -> Engine:
    config = replica.config
    return Engine(
        node_id=node_id,
        peers={id_: config.node(id_).raft_address for id_ in config.founder_ids},
        listed=config.advertised(),
        data_dir=config.node_data_dir(node_id),
        cluster_id=config.cluster_id,
        apply=replica.apply,
        stamp=replica.clock.now_ms,
        options=_raft_options(config),
        on_fatal=on_fatal,
        tls=_tls_files(config, node_id),
        clock=fitness,
        snapshot=replica,
        first_index=config.raft.first_index,
        schema=SCHEMA,
        held_schema=config.held_schema,
        floor_schema=FLOOR,
        rejoin=rejoin,
        shard_id=config.shard_id,
    )


def _raft_options(config: Config) -> RaftOptions:
    shortest_ms = config.raft.election_timeout_ms[0]
    return RaftOptions(
        election_timeout_ms=config.raft.election_timeout_ms,
        heartbeat_interval_ms=config.raft.heartbeat_interval_ms,
        # A partitioned leader steps down at about the time that the others elect a new one.
        cut_off_timeout_ms=shortest_ms + shortest_ms // 5,
        segment_bytes=config.raft.segment_bytes,
        snapshot_every_bytes=config.raft.snapshot_every_bytes,
        disk_reserve_bytes=config.raft.disk_reserve_bytes,
        disk_margin_bytes=config.raft.disk_min_free_bytes,
        max_batch_ops=config.raft.batch_operations,
        max_batch_bytes=config.raft.batch_bytes,
        can_grow=config.has_access_control,
        found_with_all=config.raft.found_before is not None,
    )


def _tls_files(config: Config, node_id: str) -> TlsFiles:
    """The node's TLS files. Without `raft.certs`, they are created on the first start."""
    if config.raft.certs is not None:
        return node_files(config.certs_dir, node_id)
    try:
        return ensure(config.certs_dir, config.cluster_id, config.node_ids)[node_id]
    except CertificateError as error:
        raise StartRefused(str(error)) from error
