"""Finds the namespaces that a request is about, and who may learn where they are."""

from typing import Any

from tocsin_node.admission import NAME_PART
from tocsin_node.core.model import DEFAULT_NAMESPACE, namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.methods import Method


def namespaces(state: State, method: Method, request: Any) -> list[str]:
    """The valid namespaces that a request names. Every shard rejects invalid ones alike."""
    if method.name == "FenceService/GetFence":
        found = _of_fence(state, request.resource)
    else:
        found = method.namespaces(request)
    return [each for each in found if NAME_PART.fullmatch(each)]


def may_locate(state: State, caller: Caller, namespace: str) -> bool:
    """Whether the caller has a role that concerns the namespace."""
    if caller.has(Role.VIEWER, namespace) or caller.has(Role.MONITOR) or caller.has(Role.WORKER):
        return True
    return not caller.scopes[Role.WORKER].isdisjoint(state.access.policy(namespace).queues)


def _of_fence(state: State, resource: str) -> list[str]:
    """The namespace that a fence is stored with. All that may advance one fence are tied."""
    users = [namespace_of(resource)] if "/" in resource else []
    policies = state.access.namespaces.values() if state.access.enabled else ()
    granted = [policy.name for policy in policies if policy.allows_fence(resource)]
    users += granted
    placed = [each for each in users if state.sharding.hint(each) is not None]
    if state.access.enabled and not (placed or granted or users == [DEFAULT_NAMESPACE]):
        return []  # its prefix was revoked, so any shard may have it
    return (placed or users)[:1]
