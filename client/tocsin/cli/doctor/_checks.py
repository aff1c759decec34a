"""The rules of `tocsin doctor`. They do no I/O."""

import enum
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from tocsin._display import with_later
from tocsin.access import Binding
from tocsin.cli._health import Health
from tocsin.diagnostics import DiskProbe, NodeDiagnostics, ProblemGroup, StateDigest
from tocsin.errors import ApiError, NotAllowed
from tocsin.shards import Shard, ShardState
from tocsin.types import ClusterStatus, Member, Queue, WorkerInfo

SYNC_WARNING = timedelta(milliseconds=50)
SYNC_FAILURE = timedelta(milliseconds=500)  # at which a leader hands over
FREE_WARNING_FACTOR = 4  # times raft.disk_min_free
ADVISED_MAX = 10  # queues

CERTIFICATE_FIX = "copy valid files to the node; tocsin certs renew reissues them"
_CLOCK_FIX = "run a time service such as NTP on every host"
_JUMP_FIX = (
    "check the date on each host: if it is wrong, correct it; only if it is right, run "
    "tocsin cluster clock trust NODE, which cannot be undone"
)
_SETTINGS_FIX = "edit the cluster file, and restart the nodes one at a time"
_ALARM_FIXES = {
    "tzdata": "run tocsin cluster tzdata plan, then tocsin cluster tzdata apply",
    "root_admins": "correct the node's cluster file, and run tocsin config validate",
    "limits": "reduce the named namespace's usage or give it a quota, or raise the limit",
    "planning": "tocsin job list --filter problem=blocked shows the jobs",
    "shards": "check the named node's log; tocsin shard list shows every shard",
    "replication": "check the named node's log and disk; rejoin it if its data is damaged",
}


class Level(enum.StrEnum):
    OK = "ok"
    NOTE = "note"
    WARNING = "warning"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True)
class Finding:
    """The result of one check for one node, queue or cluster."""

    check: str
    subject: str
    message: str
    level: Level = Level.OK
    fix: str = ""


def graded(
    check: str, subject: str, message: str, *, fix: str, fails: bool = False, warns: bool = False
) -> Finding:
    if not (fails or warns):
        return Finding(check, subject, message)
    return Finding(check, subject, message, Level.FAILED if fails else Level.WARNING, fix)


def listed(
    check: str, subject: str, problems: Iterable[str], *, otherwise: str, fix: str
) -> list[Finding]:
    failed = [Finding(check, subject, problem, Level.FAILED, fix) for problem in problems]
    return failed or [Finding(check, subject, otherwise)]


def fix_for(error: ApiError) -> str:
    if isinstance(error, NotAllowed):
        return "use a valid credential with the monitor role, or a team's with --team"
    return error.hint or "check the node's log"


def node(report: NodeDiagnostics, health: Health | None = None) -> Iterator[Finding]:
    """Checks one node. A stuck node's alarms about peers are ignored: it blames healthy ones."""
    name, alarms = report.node_id, sorted(report.alarm_kinds.items())
    stuck = health is not None and health.is_stuck(name)
    yield from _links(report, health.refusals(name) if health else {})
    for peer, why in sorted(report.web_faults.items()):
        message = f"cannot copy run logs to {peer} at {why}"
        fix = f"open the web port between the nodes, and check that {peer}'s web process runs"
        yield Finding("web", name, message, Level.WARNING, fix)
    yield from listed(
        "certificates",
        name,
        (text for text, kind in alarms if kind == "certificate"),
        otherwise="valid, and not due for renewal",
        fix=CERTIFICATE_FIX,
    )
    fixes = _ALARM_FIXES | {"clock": _clock_fix(health.best.clock_source if health else "")}
    for text, kind in alarms:
        if kind != "certificate" and not (stuck and kind == "replication"):
            fix = fixes.get(kind, "remove the named cause; the node's log has details")
            yield Finding("alarms", name, text, Level.FAILED, fix)
    if report.disk is not None:
        yield from disk(name, report.disk)


def _links(report: NodeDiagnostics, refusals: Mapping[str, str]) -> Iterator[Finding]:
    name = report.node_id
    if not report.link_faults:
        yield Finding("links", name, "connected to every member")
    for peer, why in sorted(report.link_faults.items()):
        if peer in refusals:
            message, _, fix = refusals[peer].partition("; ")
        else:
            message = f"no link to {peer} at {why}"
            fix = (
                f"start the peer, check its name on {name}'s host, and open the Raft port both ways"
            )
        yield Finding("links", name, message, Level.FAILED, fix)


def disk(name: str, probe: DiskProbe) -> Iterator[Finding]:
    if probe.error:
        fix = "check that the disk is healthy, has space and is writable by the node's user"
        yield Finding("sync", name, probe.error, Level.FAILED, fix)
        return
    yield graded(
        "sync",
        name,
        f"a synced write takes {probe.sync_latency.total_seconds() * 1000:.0f} ms",
        fails=probe.sync_latency >= SYNC_FAILURE,
        warns=probe.sync_latency >= SYNC_WARNING,
        fix="put data_dir on a local SSD without other heavy writers",
    )
    logs = probe.max_run_logs_bytes
    yield graded(
        "space",
        name,
        f"{probe.free_bytes >> 20} MiB free; writes stop below {probe.min_free_bytes >> 20} MiB"
        + (f"; run logs can take {logs >> 20} MiB" if logs else ""),
        fails=probe.free_bytes < probe.min_free_bytes,
        warns=probe.free_bytes < FREE_WARNING_FACTOR * probe.min_free_bytes,
        fix="enlarge the disk or free space on it, but delete nothing in the node's directory",
    )


def trust(reports: Sequence[NodeDiagnostics], own_bundle: str | None) -> Iterator[Finding]:
    bundles = {_certificates(report.ca_bundle) for report in reports}
    if len(bundles) > 1:
        fix = "copy the current ca.crt to every node"
        yield Finding("certificates", "cluster", "CA bundles differ", Level.WARNING, fix)
    elif any(len(bundle) > 1 for bundle in bundles):
        fix = "if you are rotating the CA, tocsin certs rotate FOLDER check names the next step"
        yield Finding("certificates", "cluster", "several CAs are trusted", Level.WARNING, fix)
    if own_bundle is not None and bundles and _certificates(own_bundle) not in bundles:
        message, fix = "its CAs differ from the nodes'", "run tocsin certs trust ca.crt FILE"
        yield Finding("certificates", "credential file", message, Level.WARNING, fix)


def admins(reports: Sequence[NodeDiagnostics]) -> Iterator[Finding]:
    nodes: dict[str, list[str]] = {}
    for report in reports:
        if report.root_admins_digest:
            nodes.setdefault(report.root_admins_digest, []).append(report.node_id)
    if nodes:
        groups = "; ".join(f"{digest} on {', '.join(names)}" for digest, names in nodes.items())
        yield graded(
            "admins",
            "cluster",
            f"auth.admins {'differs between nodes' if len(nodes) > 1 else 'matches'}: {groups}",
            warns=len(nodes) > 1,
            fix="put the same hashes in every node's cluster file; each admits a root token",
        )


def _certificates(pem: str) -> frozenset[str]:
    parts = pem.split("-----BEGIN CERTIFICATE-----")[1:]
    return frozenset("".join(part.partition("-----")[0].split()) for part in parts)


def bindings(found: Iterable[Binding]) -> Iterator[Finding]:
    message = "matches the claim email, which some providers, such as Entra ID, do not verify"
    fix = 'match a group or the claim sub instead, or add the claim email_verified: "true"'
    for each in found:
        if "email" in each.claims and each.claims.get("email_verified") != "true":
            yield Finding("bindings", each.name, message, Level.WARNING, fix)


def quorum(health: Health) -> Iterator[Finding]:
    if leader := health.leader:
        yield Finding("quorum", "cluster", f"{leader} is the leader")
    else:
        reason, fix = health.why_no_leader()
        yield Finding("quorum", "cluster", f"there is no leader: {reason}", Level.FAILED, fix)
    for answer in health.answers:
        if answer.rejoining and leader:
            fix = "tocsin cluster member list shows what it is waiting for"
            yield Finding("quorum", answer.node_id, "has no vote yet", Level.WARNING, fix)
    if leader:
        for text in health.warnings:
            message, _, fix = text.partition("; ")
            yield Finding("settings", "cluster", message, Level.WARNING, fix or _SETTINGS_FIX)


def shard(one: Shard, up: Container[str]) -> Iterator[Finding]:
    """Checks a shard. Members that are not `up` are reported by other checks."""
    name = f"shard {one.id}"
    if one.state is ShardState.FOUNDING:
        fix = f"repeat tocsin shard add, or run tocsin shard remove {one.id}"
        yield Finding("shards", name, f"it is still founding: {one.error}", Level.WARNING, fix)
        return
    unlinked = [
        f"leader {one.leader_id} has no link to {each} at {one.raft_addresses.get(each)}"
        for each in one.unreachable_ids
        if one.id and each in up
    ]
    yield from listed(
        "shards",
        name,
        filter(None, [one.error, *unlinked]),
        otherwise=f"{one.leader_id} is the leader",
        fix="check the nodes' logs, and open the shard's ports: tocsin shard list -o wide",
    )


def clocks(members: Sequence[Member], limit: timedelta, source: str = "") -> Iterator[Finding]:
    for member in members:
        if (skew := member.clock_skew) is not None:
            yield graded(
                "clocks",
                member.id,
                f"skew {skew.total_seconds():+.3f} s; the limit is {limit.total_seconds():g} s",
                fails=abs(skew) > limit,
                warns=abs(skew) > limit / 2,
                fix=_clock_fix(source),
            )


def _clock_fix(source: str) -> str:
    return _JUMP_FIX if source == "unconfirmed" else _CLOCK_FIX


def versions(
    answers: Sequence[ClusterStatus], reports: Sequence[NodeDiagnostics]
) -> Iterator[Finding]:
    members = [member for answer in answers for member in answer.members]
    for package, found in {
        "tocsin": {answer.node_id: answer.version for answer in answers},
        "tzdata": {each.id: each.tzdata_version for each in members if each.tzdata_version},
    }.items():
        yield graded(
            "versions",
            package,
            ", ".join(f"{name} has {version}" for name, version in found.items()),
            warns=len(set(found.values())) > 1,
            fix=f"upgrade {package} on the older nodes, and restart them one at a time",
        )
    if reports:
        used = max(report.schema for report in reports)
        newest = max(report.supported_schema for report in reports)
        message = f"{used} is in use, and {newest} is the newest"
        fix = "upgrade and start every member; new features are unavailable until then"
        holders = [each.node_id for each in reports if 0 < each.held_schema < newest]
        if holders and used < newest:
            message += f"; the schema is pinned by {', '.join(holders)}"
            fix = "some fixes and features wait: run tocsin cluster upgrade finalize, or roll back"
        yield graded("versions", "log format", message, warns=used < newest, fix=fix)


def states(asked: StateDigest, found: Mapping[str, StateDigest | None]) -> Iterator[Finding]:
    """Compares the nodes' answers to the comparison that the leader `asked` for."""
    digests = {
        name: each.digest
        for name, each in found.items()
        if each and each.digest and (each.index, each.format) == (asked.index, asked.format)
    }
    counts = Counter(digests.values())
    for name in found:
        if name not in digests or len(digests) < 2:
            message = f"its state after entry {asked.index} could not be compared"
            fix = "repeat this once all nodes have caught up and run the same release"
            yield Finding("states", name, message, Level.WARNING, fix)
            continue
        others = [other for other, digest in digests.items() if digest != digests[name]]
        outcome = f"differs from {', '.join(others)}" if others else "matches"
        yield graded(
            "states",
            name,
            f"its state after entry {asked.index} (digest {digests[name][:12]}) {outcome}",
            fails=2 * counts[digests[name]] <= len(digests),
            fix="stop the nodes with the wrong data and keep their directories; rejoin them if they"
            " are a minority, and otherwise restore all nodes from one backup",
        )


def queues(
    found: Iterable[Queue],
    workers: Sequence[WorkerInfo],
    groups: Iterable[ProblemGroup],
    *,
    returning: bool = False,
    advice: Callable[[str], str] = lambda _: "",
) -> list[Finding]:
    """`advice` names a queue's workers. It costs a call, so only the first queues get it."""
    missing = [group.problem for group in groups if group.problem.cause == "no_sender"]
    senders = {each.subject: each.advice for each in missing}
    served = {queue for worker in workers if not worker.draining for queue in worker.queues}
    unserved = [queue for queue in found if queue.name not in served and not queue.paused]
    if unserved and returning:
        text = f"workers may still be returning; queues without one so far: {len(unserved):,}"
        return [Finding("queues", "cluster", text, Level.WARNING, "repeat this in three minutes")]
    urgent = sorted(unserved, key=lambda queue: not queue.waiting_run_count)[:ADVISED_MAX]
    fixes = {queue.name: advice(queue.name) for queue in urgent}
    for name, sender in senders.items():  # The queue's other jobs need their workers too.
        others = (each for each in fixes.get(name, "").split("; ") if "worker notify" not in each)
        fixes[name] = "; ".join(filter(None, (*others, str(sender))))
    return [
        graded(
            "queues",
            queue.name,
            "no worker takes its runs; "
            f"{with_later(queue.waiting_run_count, queue.deferred_run_count)} waiting",
            fails=queue.waiting_run_count > 0,
            warns=True,
            fix=fixes.get(queue.name)
            or f"start a worker that offers the handlers of the jobs on queue {queue.name}",
        )
        for queue in unserved
    ] or [Finding("queues", "cluster", "every active queue has a worker")]


def stuck_slots(workers: Iterable[WorkerInfo]) -> Iterator[Finding]:
    for worker in workers:
        if worker.stuck:
            yield Finding(
                "workers",
                worker.worker_id,
                f"{worker.stuck} of {worker.slots} slots are stuck in handlers that did not stop",
                Level.WARNING,
                "restart it; its log has their stacks",
            )


def failing_workers(workers: Iterable[WorkerInfo]) -> Iterator[Finding]:
    for worker in workers:
        if worker.failing_handlers:
            handlers = ", ".join(worker.failing_handlers)
            yield Finding(
                "workers",
                worker.worker_id,
                f"it keeps failing runs that other workers complete ({handlers})",
                Level.WARNING,
                "find the cause in this worker's log, and then fix or stop the worker",
            )


def hosts(workers: Iterable[WorkerInfo]) -> Iterator[Finding]:
    """Warns of the workers that `each_host` jobs leave out."""
    left_out: dict[str, list[str]] = {}
    for worker in workers:
        for queue in () if worker.draining else worker.left_out_queues:
            left_out.setdefault(queue, []).append(worker.worker_id)
    for queue, names in sorted(left_out.items()):
        more = f" and {len(names) - 5} more" if len(names) > 5 else ""
        yield Finding(
            "hosts",
            queue,
            "its each_host jobs leave out the workers without a host name: "
            f"{', '.join(names[:5])}{more}",
            Level.WARNING,
            'start each with --host "$(hostname)", or move it to another queue',
        )
