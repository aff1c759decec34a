"""Validates a worker's Hello frame and builds its session."""

from collections.abc import Mapping

from tocsin import _team
from tocsin.v1 import worker_pb2
from tocsin.workers import kubernetes_payload, notify_payload
from tocsin_node.admission import Violations
from tocsin_node.admission.fields import CHILD_NAME, CHILD_NAME_ALLOWED
from tocsin_node.core.store.access import Access
from tocsin_node.leader.dispatch.features import HOST_QUEUES_MAX, of_worker
from tocsin_node.leader.dispatch.sessions import Session, WorkerStream
from tocsin_node.service.access import leases as ownership
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.workers._reports import (
    RUN_NAME_LENGTH_MAX,
)

NAME_LENGTH_MAX = 128
QUEUES_MAX = 1_000
HANDLERS_MAX = 1_000
SLOTS_MAX = 10_000
FEATURES_MAX = 64
HELD_MAX = 10_000  # most leases in one frame, and so the most that a worker may hold
LABELS_MAX = 32


def session_of(
    hello: worker_pb2.Hello, caller: Caller, access: Access, *, stream: WorkerStream, now_ms: int
) -> Session:
    """Builds the session for a Hello frame.

    Raises:
        RequestError: lists every invalid field, or names a queue that the caller may not serve.
    """
    faults = Violations()
    check_name(faults, "hello.worker_id", hello.worker_id)
    check_name(faults, "hello.instance_id", hello.instance_id)
    queues = _queues(hello, caller)
    handlers = tuple(dict.fromkeys(hello.handlers))
    for field, names, most in (
        ("hello.queues", queues, QUEUES_MAX),
        ("hello.handlers", handlers, HANDLERS_MAX),
    ):
        if not 1 <= len(names) <= most:
            faults.expected(field, f"{len(names)} names", f"1 to {most} names")
            continue
        for name in names:
            check_name(faults, field, name)
    if not 1 <= hello.slots <= SLOTS_MAX:
        faults.expected("hello.slots", hello.slots, f"1 to {SLOTS_MAX}")
    if len(hello.held) > HELD_MAX:
        faults.expected("hello.held", f"{len(hello.held)} leases", f"at most {HELD_MAX}")
    elif not all(1 <= len(lease.run) <= RUN_NAME_LENGTH_MAX for lease in hello.held):
        allowed = f"run names of 1 to {RUN_NAME_LENGTH_MAX} characters"
        faults.expected("hello.held", "an empty or overlong run name", allowed)
    if len(hello.features) > FEATURES_MAX:
        faults.expected("hello.features", f"{len(hello.features)} names", f"at most {FEATURES_MAX}")
    else:
        for name in hello.features:
            check_name(faults, "hello.features", name)
    listing = hello.listing_handlers
    if len(listing) > len(handlers) or not set(listing).issubset(handlers):
        faults.add("hello.listing_handlers", "must name only handlers in hello.handlers, once each")
    if hello.host and not CHILD_NAME.fullmatch(hello.host):
        faults.expected("hello.host", hello.host, CHILD_NAME_ALLOWED)
    if hello.host and len(queues) > HOST_QUEUES_MAX:
        allowed = f"at most {HOST_QUEUES_MAX} for a worker with a host name"
        faults.expected("hello.queues", f"{len(queues)} names", allowed)
    if hello.sdk:
        check_name(faults, "hello.sdk", hello.sdk)
    _check_labels(faults, hello.labels)
    faults.refuse_if_any()
    for queue in queues:
        if not caller.has(Role.WORKER, queue):
            raise caller.missing(Role.WORKER, queue, _queue_advice(caller, access, queue))
    return Session(
        worker_id=hello.worker_id,
        instance_id=ownership.instance_id(caller, hello.instance_id),
        queues=queues,
        handlers=handlers,
        slots=hello.slots,
        sdk=hello.sdk,
        labels=dict(hello.labels),
        stream=stream,
        features=of_worker(hello.features, hello.listing_handlers or handlers),
        host=hello.host,
        machine=_machine(hello.machine),
        reads_shards=hello.reads_shards,
        reads_pace=hello.reads_pace,
        reads_ready_in=hello.reads_ready_in,
        last_heartbeat_time_ms=now_ms,
    )


def _queue_advice(caller: Caller, access: Access, queue: str) -> str:
    """Advises a role only for a queue of the worker's own team, so it names no other namespace."""
    served = caller.scopes[Role.WORKER]
    if not served:
        return ""
    own = " ".join(f"--queue {each}" for each in sorted(served)[:5])
    advice = f"for that queue; its roles allow {own}"
    teams = [each for each in access.namespaces.values() if queue in each.queues]
    if len(teams) == 1 and served.issubset(teams[0].queues) and caller.name in access.principals:
        grant = f"tocsin access grant {teams[0].name} --queue {queue} --worker {caller.name}"
        advice += f"; to add the role, ask an admin to run: {grant}"
    return advice


def _queues(hello: worker_pb2.Hello, caller: Caller) -> tuple[str, ...]:
    """A credential's only queue replaces the one that a worker asks for if it is given none."""
    asked = tuple(dict.fromkeys(hello.queues)) or ("default",)
    is_default = asked == ("default",)
    if asked == (notify_payload.QUEUE,):
        is_default = list(hello.handlers) == [notify_payload.HANDLER]
    # That worker chooses a pod's namespace by queue, and fails the runs of any other queue.
    if not is_default or kubernetes_payload.HANDLER in hello.handlers:
        return asked
    own = _team.own_queue(caller.roles)
    return (own,) if own else asked


def check_name(faults: Violations, field: str, name: str) -> None:
    """Validates a name. Names are logged, so a line break in one could forge log lines."""
    if not 1 <= len(name) <= NAME_LENGTH_MAX or not name.isprintable():
        faults.expected(field, name, f"1 to {NAME_LENGTH_MAX} printable characters")


def _machine(name: str) -> str:
    """A worker does not choose its machine's name, so a useless one is dropped, not refused."""
    is_placeholder = name.partition(".")[0] == "localhost"
    return name if CHILD_NAME.fullmatch(name) and not is_placeholder else ""


def _check_labels(faults: Violations, labels: Mapping[str, str]) -> None:
    if len(labels) > LABELS_MAX:
        faults.expected("hello.labels", f"{len(labels)} labels", f"at most {LABELS_MAX}")
    for key, value in labels.items():
        if not 1 <= len(key) <= NAME_LENGTH_MAX or len(value) > NAME_LENGTH_MAX:
            allowed = f"keys and values of at most {NAME_LENGTH_MAX} characters"
            faults.expected("hello.labels", f"{key}={value}", allowed)
