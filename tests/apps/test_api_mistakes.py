"""Calls that people write from habit get an error that names the right call."""

import pytest

from tocsin import Client, Worker


@pytest.fixture
def report():
    @Worker(app="shop").job
    def report(region: str = "eu"): ...

    return report


def test_triggering_a_function_names_its_trigger_method(report):
    with Client("127.0.0.1:1") as client:
        with pytest.raises(TypeError, match=r"report\.using\(client\)\.trigger\("):
            client.trigger(report)
        with pytest.raises(TypeError, match="name of a job, not the function len"):
            client.trigger(len)


@pytest.mark.parametrize(("method", "meant"), [("delay", "trigger("), ("apply_async", "using(")])
def test_a_celery_method_names_its_replacement(report, method, meant):
    with pytest.raises(AttributeError) as raised:
        getattr(report, method)(region="us")
    assert f"report.{meant}" in str(raised.value)


@pytest.mark.parametrize(
    ("option", "meant"),
    [("retry", r"Retry\(max_attempts=3\)"), ("timeout", "timedelta"), ("grace", "timedelta")],
)
def test_a_number_as_a_handler_option_is_refused_at_once(option, meant):
    with pytest.raises(TypeError, match=meant):
        Worker().handler(**{option: 3})(print)
