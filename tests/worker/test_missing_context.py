"""A handler that cannot take the context is reported when it is registered."""

import pytest

from tocsin import Worker


def data_first(region: str): ...


@pytest.mark.parametrize(
    ("function", "raw", "warns"),
    [
        (lambda: None, False, True),
        (lambda *, ctx: None, False, True),
        (data_first, False, True),
        (lambda payload: None, True, True),
        (lambda c, region: None, False, False),
        (lambda *args: None, True, False),
        (dict, False, False),
    ],
)
def test_registration_warns(caplog, function, raw, warns):
    Worker().add_handler("h", function, raw=raw)
    assert ("handler 'h' gets the context" in caplog.text) is warns


def test_a_declared_job_needs_no_context(caplog):
    Worker(app="shop").job(data_first)
    assert not caplog.text
