"""The client: manages jobs, follows runs and inspects the cluster."""

from tocsin.client._async import TIMEOUT, AsyncClient, Endpoints
from tocsin.client._base import PAGE_SIZE
from tocsin.client._jobs import BATCH_BYTES, BATCH_JOBS, BATCHES_MAX
from tocsin.client._sync import Client

__all__ = [
    "BATCHES_MAX",
    "BATCH_BYTES",
    "BATCH_JOBS",
    "PAGE_SIZE",
    "TIMEOUT",
    "AsyncClient",
    "Client",
    "Endpoints",
]
