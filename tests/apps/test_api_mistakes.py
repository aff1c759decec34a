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


@pytest.mark.parametrize("options", [{"delay": "3d"}, {"key": "acme"}, {"request_id": "once"}])
def test_a_copy_with_trigger_options_cannot_be_called(options):
    worker, sent = Worker(app="shop"), []

    @worker.job
    def remind(customer: str):
        sent.append(customer)

    @worker.job
    async def greet(customer: str):
        sent.append(customer)

    for job in remind, greet:
        with pytest.raises(TypeError, match=rf"{job.__name__}\.using\(\w+=\.\.\.\)\.trigger\("):
            job.using(**options)("acme")
    assert sent == []
    with Client("127.0.0.1:1") as client:
        remind.using(client)("acme")
    assert sent == ["acme"]
