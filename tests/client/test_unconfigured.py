"""A module can create its client at import, where there may be no cluster or credentials."""

import pytest

from tocsin import AsyncClient, Client, ConfigError
from tocsin._transport.channel import Router


@pytest.fixture(params=[None, "missing.cred"], autouse=True)
def environment(request, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name in "TOCSIN_ENDPOINTS", "TOCSIN_CREDENTIALS":
        monkeypatch.delenv(name, raising=False)
    if request.param:
        monkeypatch.setenv("TOCSIN_CREDENTIALS", request.param)


def test_each_call_raises_until_there_is_a_cluster(monkeypatch):
    async def call(self, method, request, **options):
        raise LookupError(request.name)

    with Client() as client:
        for each in lambda: client.trigger("a"), lambda: list(client.list_jobs()):
            with pytest.raises(ConfigError, match=r"TOCSIN_ENDPOINTS|missing\.cred"):
                each()
        monkeypatch.delenv("TOCSIN_CREDENTIALS", raising=False)
        monkeypatch.setenv("TOCSIN_ENDPOINTS", "127.0.0.1:1")
        monkeypatch.setattr(Router, "call", call)
        with pytest.raises(LookupError, match="report"):
            client.get_job("report")


async def test_an_async_client_raises_at_its_call_and_can_be_closed():
    async with AsyncClient() as client:
        with pytest.raises(ConfigError):
            await client.get_job("a")


def test_a_wrong_argument_still_raises_at_once():
    with pytest.raises(ConfigError, match=r"other\.cred"):
        Client(credentials="other.cred")
