"""`tocsin.django.client`, which a module can import once and use in production and in tests."""

from tocsin.client import AsyncClient, Client
from tocsin.client._portal import Portal
from tocsin.django._worker import project_worker


class _ProjectClient(Client):
    """Finds the worker's client for each call, because a test cluster replaces it."""

    def __init__(self) -> None:
        pass

    @property
    def _async(self) -> AsyncClient:  # type: ignore[override]
        return project_worker()._client()._async

    @property
    def _portal(self) -> Portal:  # type: ignore[override]
        return project_worker()._client()._portal

    def close(self) -> None:
        """Does nothing, because other threads share the connections."""


client: Client = _ProjectClient()
