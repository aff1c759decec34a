"""The client: manages jobs, follows runs and inspects the cluster."""

lazy from tocsin.client._async import TIMEOUT, AsyncClient, Endpoints
lazy from tocsin.client._base import PAGE_SIZE
lazy from tocsin.client._jobs import BATCH_BYTES, BATCH_JOBS, BATCHES_MAX
lazy from tocsin.client._sync import Client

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
