"""What a handler may do with its worker's credential: trigger jobs, and cancel their runs by key.

The call names a lease that the caller holds. That allows the jobs of the run's namespace whose
queue the caller may serve, if the queue is granted to that namespace alone. The worker already sees
the input of those jobs and decides their outcome, so no other team's work comes within its reach.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from tocsin_node.admission import RequestError, printable
from tocsin_node.core.access import ADMIN_NAMESPACE
from tocsin_node.core.command import RequestKey
from tocsin_node.core.model import DEFAULT_NAMESPACE, Job, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.store.access import Access
from tocsin_node.core.store.state import State
from tocsin_node.service import status
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.context import LeaseClaim


def outside_a_handler(caller: Caller, namespaces: Sequence[str]) -> RequestError:
    """The refusal of a worker that claims no lease. Its bare names would mean `default`."""
    named = next((each for each in namespaces if each != DEFAULT_NAMESPACE), "")
    hint = "(a worker's credential is enough only from a handler, in its own thread or task)"
    return caller.missing(Role.OPERATOR, named, hint)


def require_namespace(access: Access, caller: Caller, claim: LeaseClaim, namespace: str) -> None:
    """The checks that need neither the run nor the job, so that any shard can make them."""
    if namespace != claim.namespace:
        raise _denied(
            f"a handler of namespace {claim.namespace} may not trigger or cancel jobs of "
            f"{printable(namespace[:64])}; use a client with the role operator there"
        )
    is_closed = namespace == ADMIN_NAMESPACE and access.is_admin_closed
    queues = access.policy(namespace).queues
    if is_closed or not any(caller.has(Role.WORKER, queue) for queue in queues):
        raise caller.missing(Role.OPERATOR, namespace)


def is_granted_alone(access: Access, queue: str, namespace: str) -> bool:
    """Whether only one namespace may use a queue, so that the queue's workers are that team's."""
    policies = access.policy(DEFAULT_NAMESPACE), *access.namespaces.values()
    return {each.name for each in policies if queue in each.queues} == {namespace}


class HandlerRights:
    """Checks the jobs of one call. The state must be current."""

    def __init__(self, state: State, caller: Caller, claim: LeaseClaim) -> None:
        self._state = state
        self._caller = caller
        self._claim = claim
        self._own_queues: set[str] = set()  # those that have passed

    def job(self, name: str) -> Job:
        """Returns a job that the handler may trigger, or raises RequestError."""
        require_namespace(self._state.access, self._caller, self._claim, namespace_of(name))
        if not self._holds_lease():
            raise _denied(
                f"the lease on {self._claim.run} has ended or does not belong to "
                f"{self._caller.name}, so its handler may not trigger or cancel"
            )
        if (job := self._state.job(name)) is None:
            raise status.of_rejected(checks.no_job(name))
        if job.template.queue not in self._own_queues:
            self._require_queue(job)
        return job

    def signed(self, key: RequestKey) -> RequestKey:
        """Adds the lease to a request, so that it is checked again when applied, and logged."""
        assert key.actor is not None, "a lease is claimed only with a token"
        actor = replace(key.actor, run=self._claim.run, lease_token=self._claim.token)
        return replace(key, actor=actor)

    def _holds_lease(self) -> bool:
        run = self._state.runs.get(self._claim.run)
        if run is None or run.lease is None or offboarding.is_earlier(self._state, run):
            return False
        is_own = run.lease.instance_id.startswith(f"{self._caller.name}/")
        return is_own and run.lease.token == self._claim.token

    def _require_queue(self, job: Job) -> None:
        access, namespace, queue = self._state.access, self._claim.namespace, job.template.queue
        advice = f"use a client with the role operator:{namespace}"
        if not self._caller.has(Role.WORKER, queue):
            name = self._caller.name
            raise _denied(f"job {job.name} is on a queue that {name} may not serve; {advice}")
        if not is_granted_alone(access, queue, namespace):
            raise _denied(
                f"the queue of job {job.name} is not granted to namespace {namespace} alone, so a "
                f"worker's credential may not trigger or cancel its runs; {advice}"
            )
        self._own_queues.add(queue)


def _denied(message: str) -> RequestError:
    return RequestError("PERMISSION_DENIED", message)
