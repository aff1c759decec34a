"""The blocking client mirrors the asynchronous one."""

import inspect

from tocsin import AsyncClient, Client


def methods(kind):
    return {
        name: list(inspect.signature(method).parameters.values())
        for name, method in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_")
    }


def test_both_clients_have_the_same_methods_and_parameters():
    assert "create_calendar" in methods(Client)
    assert methods(Client) == methods(AsyncClient)
