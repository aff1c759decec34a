"""Begins repairs as release 0.10.0 planned them. They can still be stored, and must finish.

Such a repair lists the times of several jobs. Its "stale" times need another of its times, and so
run again even if they have succeeded.
"""

from tocsin_node.core.command import BeginRepair, RequestKey
from tocsin_node.core.rerun import RerunJob


def old_repair(state, times, stale=()):
    """The command. `times` has each job's instants, upstream first. `stale` names some jobs."""
    parts = []
    for name, instants in times.items():
        own = [round(each.timestamp() * 1_000) for each in instants]
        parts.append(RerunJob.of(name, state.jobs[name].uid, own, own if name in stale else ()))
    return BeginRepair(RequestKey("", b""), 0, state.time_ms, state.index, tuple(parts))


async def begin_old_repair(cluster, stale=(), **times):
    """On an embedded cluster. A bare name is in the namespace `default`."""
    full = {_full(name): instants for name, instants in times.items()}

    async def begin(embedded):
        replica = embedded._leader().group.replica
        await replica.execute(old_repair(replica.state, full, [*map(_full, stale)]))

    await cluster._call(begin)


def _full(name):
    return name if "/" in name else f"default/{name}"
