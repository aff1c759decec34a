"""DrainWorker: asks a worker process to finish its runs and exit, and waits for its confirmation.

A drain is not written to the Raft log. The worker itself remembers that it is draining, and reports
that to each new leader. The call therefore returns only after the worker confirms. A caller that
gets no response retries on the next leader.
"""

import asyncio

from tocsin.v1 import worker_pb2
from tocsin_node.admission import RequestError, Violations, duration_ms
from tocsin_node.clock import Clock
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.dispatch.sessions import Session, WorkerInfo

ANSWER_WITHIN_S = 2.0  # how long to wait for the worker; less than a client's timeout for one try
# A new leader gives workers this long to reconnect before it answers that a worker is not found.
RETURN_WITHIN_MS = 5_000
DEADLINE_MS_MAX = 365 * 86_400_000


def drain_deadline_ms(request: worker_pb2.DrainWorkerRequest, faults: Violations) -> int | None:
    """Returns how long a draining worker may let its handlers run, or None for no limit."""
    if not request.HasField("deadline"):
        return None
    return duration_ms(request.deadline, "deadline", faults, least=0, most=DEADLINE_MS_MAX)


def reported_deadline_ms(frame: worker_pb2.Drain) -> int | None:
    """Returns the drain deadline that a worker reports, or None if it has none.

    The value needs no validation, because it is only compared with a requested deadline.
    """
    if not frame.HasField("deadline"):
        return None
    return frame.deadline.seconds * 1_000 + frame.deadline.nanos // 1_000_000


def drain_frame(reason: str, deadline_ms: int | None) -> worker_pb2.Drain:
    frame = worker_pb2.Drain(reason=reason)
    if deadline_ms is not None:
        frame.deadline.FromMilliseconds(deadline_ms)
    return frame


async def drained(
    dispatcher: Dispatcher,
    clock: Clock,
    worker_id: str,
    instance_id: str,
    *,
    reason: str,
    deadline_ms: int | None,
) -> list[WorkerInfo]:
    """Asks the processes with a worker id to drain, and returns them once all have confirmed.

    Raises:
        RequestError: LEADER_NOT_READY, WORKER_NOT_FOUND or WORKER_SILENT.
    """
    answered: dict[str, WorkerInfo | None] = {}  # by instance id
    told: set[Session] = set()
    changed = asyncio.Event()
    dispatcher.sessions.watchers.add(changed)
    try:
        async with asyncio.timeout(ANSWER_WITHIN_S):
            while True:
                changed.clear()
                for session in dispatcher.sessions.of_worker(worker_id):
                    if instance_id not in ("", session.instance_id):
                        continue
                    if _drains_by(session, deadline_ms):
                        answered[session.instance_id] = dispatcher.sessions.info(session)
                        continue
                    answered.setdefault(session.instance_id, None)
                    if session not in told:
                        told.add(session)
                        dispatcher.sessions.ask_to_drain(session, reason, deadline_ms)
                if all(answered.values()):
                    break
                await changed.wait()
    except TimeoutError:
        raise RequestError(
            "WORKER_SILENT",
            f"worker {worker_id} did not acknowledge the drain request and may be frozen or "
            "disconnected; it is safe to retry",
        ) from None
    finally:
        dispatcher.sessions.watchers.discard(changed)
    if not answered:
        if clock.elapsed_ms() - dispatcher.begun_ms < RETURN_WITHIN_MS:
            raise RequestError(
                "LEADER_NOT_READY",
                "this node just became leader and workers are still reconnecting",
            )
        if dispatcher.sessions.returns.awaits_worker(worker_id):
            message = f"worker {worker_id} is not connected, but may be waiting to reconnect"
            raise RequestError("WORKER_SILENT", f"{message}; it is safe to retry")
        detail = {"worker": worker_id}
        raise RequestError("WORKER_NOT_FOUND", f"no worker {worker_id} is connected", detail=detail)
    return [info for info in answered.values() if info is not None]


def _drains_by(session: Session, deadline_ms: int | None) -> bool:
    """Whether the worker has confirmed that it is draining and will finish within `deadline_ms`."""
    if not session.draining or deadline_ms is None:
        return session.draining
    said_ms = session.drain_deadline_ms
    return said_ms is not None and said_ms <= deadline_ms
