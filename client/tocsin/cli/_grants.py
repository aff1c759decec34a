"""Grants queues on the node of `tocsin dev`, where nobody should have to ask for one."""

import contextlib
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.errors import InvalidArgument
lazy from tocsin.client import Client

QUEUES = ("default", "notifications")  # Every namespace gets these.


def grant(client: Client, uses: Iterable[tuple[str, str]]) -> None:
    """Grants each queue to the namespace of the name that is paired with it. Keeps the quotas."""
    wanted: dict[str, set[str]] = defaultdict(lambda: {*QUEUES})
    for name, queue in uses:
        wanted[name.partition("/")[0]].add(queue or "default")
    stored = {each.name: each for each in client.get_access().namespaces}
    for namespace, queues in wanted.items():
        policy = stored.get(namespace, NamespacePolicy(namespace, []))
        if not queues <= {*policy.queues}:
            policy = replace(policy, queues=sorted({*queues, *policy.queues}))
            with contextlib.suppress(InvalidArgument):  # Storing the job reports it, with its line.
                client.apply_access(AccessPolicy(namespaces=[policy]), merge=True)
