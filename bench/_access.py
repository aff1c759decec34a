"""Access settings for benchmarks on a secured cluster."""

from dataclasses import replace

from tocsin import AsyncClient
from tocsin._transport import credentials
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.verify.scratch import Scratch


async def onboard(scratch: Scratch, admin: AsyncClient, *namespaces: str) -> None:
    """Grants the default queue, and gives later processes a worker token. No-op without auth.

    Workers with the root token would not pay for the role checks that real ones do.
    """
    if scratch.credentials is None:
        return
    policy = AccessPolicy(
        namespaces=[NamespacePolicy(each, queues=["default"]) for each in namespaces]
    )
    await admin.apply_access(policy)
    issued = await admin.create_token("workers", ["worker:default"])
    path = scratch.folder / "worker.cred"
    credentials.write(path, replace(credentials.read(scratch.credentials), token=issued.secret))
    scratch.credentials = path
