"""The worker: leases runs from the leader, calls handlers and reports outcomes."""

from tocsin.worker._declaring._declared import JobFunction
from tocsin.worker._garbage import GC_ALLOCATIONS, GC_DEFAULT
from tocsin.worker._worker import GRACE, Executor, Retry, Worker, log

__all__ = [
    "GC_ALLOCATIONS",
    "GC_DEFAULT",
    "GRACE",
    "Executor",
    "JobFunction",
    "Retry",
    "Worker",
    "log",
]
