"""The blocking client mirrors the asynchronous one, and works with introspection and mocks."""

import inspect
import pydoc
import typing
from collections.abc import Iterator
from unittest import mock

import pytest

from tocsin import AsyncClient, Client, Job, TriggeredRun, TriggeredRuns
from tocsin.testing import Cluster


def methods(kind):
    return {
        name: list(inspect.signature(method, eval_str=True).parameters.values())
        for name, method in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_")
    }


def test_both_clients_have_the_same_methods_and_parameters():
    assert "create_calendar" in methods(Client)
    assert methods(Client) == methods(AsyncClient)


def test_blocking_methods_have_their_own_name_and_the_shared_docstring():
    for name in methods(AsyncClient).keys() - {"close"}:
        blocking, original = getattr(Client, name), getattr(AsyncClient, name)
        assert (blocking.__qualname__, blocking.__doc__) == (f"Client.{name}", original.__doc__)
        assert not inspect.iscoroutinefunction(inspect.unwrap(blocking))


@pytest.mark.parametrize(
    ("method", "returns"),
    [
        (Client.pause_job, Job),
        (Client.list_jobs, Iterator[Job]),
        (Client.trigger, TriggeredRun),
        (Client.trigger_many, TriggeredRuns),
    ],
)
def test_return_types_are_the_blocking_ones(method, returns):
    assert inspect.signature(method).return_annotation == returns
    assert typing.get_type_hints(method)["return"] == returns


def test_help_shows_the_signature_and_the_docstring():
    text = pydoc.plain(pydoc.render_doc(Client.pause_job))
    one_line = " ".join(text.split()).replace("( ", "(")  # pydoc wraps long signatures
    assert "pause_job(self, name: str, note: str = ''" in one_line
    assert AsyncClient.pause_job.__doc__.splitlines()[0] in text


def test_a_subclass_can_extend_a_method():
    class Signing(Client):
        def pause_job(self, name, note="", **options):
            return super().pause_job(name, f"{note} (ops)", **options)

    with Cluster.embedded() as cluster, Signing(cluster._pool()) as client:
        client.apply_job("report", handler="report")
        assert client.pause_job(name="report", note="audit").pause_note == "audit (ops)"


def test_mocks_are_synchronous_and_check_their_arguments():
    specced = mock.create_autospec(Client, instance=True)
    specced.get_job.return_value = "job"
    assert specced.get_job("report") == "job"
    with pytest.raises(TypeError):
        specced.get_job("report", colour="red")
    assert not isinstance(mock.Mock(spec=Client).get_job, mock.AsyncMock)

    with Client("127.0.0.1:1") as client:
        with mock.patch.object(client, "trigger", return_value="run"):
            assert client.trigger("report") == "run"
        with mock.patch.object(Client, "trigger", autospec=True, return_value="run") as trigger:
            assert client.trigger("report") == "run"
        trigger.assert_called_once_with(client, "report")
