"""The client: manages jobs, follows runs and inspects the cluster."""

from tocsin.client._async import (
    BATCH_BYTES,
    BATCH_JOBS,
    BATCHES_MAX,
    PAGE_SIZE,
    TIMEOUT,
    AsyncClient,
    Client,
    Endpoints,
)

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
