"""Lets a team's workers serve the queues that `tocsin access grant` adds."""

from collections.abc import Iterator, Sequence

import click

from tocsin.access import AccessPolicy, Principal
lazy from tocsin.client import Client


def with_queues(client: Client, names: Sequence[str], queues: Sequence[str]) -> list[Principal]:
    """The roles to merge. Each principal must exist, because a new one would have no token."""
    known = {each.name for each in client.get_access().principals} if names else set()
    if unknown := sorted(set(names) - known):
        raise click.UsageError(f"there is no principal {unknown[0]}; see tocsin token list")
    roles = [f"worker:{queue}" for queue in dict.fromkeys(queues)]
    return [Principal(name, roles) for name in dict.fromkeys(names)]


def notes(
    before: AccessPolicy, namespace: str, queues: Sequence[str], workers: Sequence[str]
) -> Iterator[str]:
    """What remains to be done after a grant, until a worker serves the queues."""
    served = {each.name: _served(each) for each in before.principals}
    for name in dict.fromkeys(workers):
        own = served.get(name, set())
        if len(own) == 1 and "*" not in own and not own.issuperset(queues):
            yield (
                f"note: {name} may now serve several queues, so a worker that starts must name its "
                f"own: {_flags(sorted(own.union(queues)))}, or Worker(queues=[...]) in code"
            )
    covered = set().union(*served.values())
    if workers or "*" in covered or not (unserved := sorted(set(queues) - covered)):
        return
    earlier = {q for each in before.namespaces if each.name == namespace for q in each.queues}
    if team := sorted(name for name, own in served.items() if own and own <= earlier):
        yield (
            f"note: no worker's token may serve {', '.join(unserved)} yet; to let {team[0]} do so, "
            f"run: tocsin access grant {namespace} {_flags(unserved)} --worker {team[0]}"
        )


def _served(principal: Principal) -> set[str]:
    roles = (role.partition(":") for role in principal.roles)
    return {queue for kind, _, queue in roles if kind == "worker"}


def _flags(queues: Sequence[str]) -> str:
    return " ".join(f"--queue {queue}" for queue in queues)
