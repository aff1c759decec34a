"""Access settings for benchmarks on a secured cluster."""

from dataclasses import replace
from pathlib import Path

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
    scratch.credentials = await issue(scratch, admin, "workers", "worker:default")


async def issue(scratch: Scratch, admin: AsyncClient, name: str, role: str) -> Path:
    """Creates a token, and returns its credentials file."""
    issued = await admin.create_token(name, [role])
    path = scratch.folder / f"{name}.cred"
    credentials.write(path, replace(credentials.read(scratch.credentials), token=issued.secret))
    return path
