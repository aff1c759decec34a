"""An empty list whose command wrote to standard error shows that line until the next success."""

import pytest

from tests.web.test_failures import site  # noqa: F401
from tocsin.workers.shell import create_shell_worker
from tocsin_node.service import _convert
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.access.redaction import redact

# ruff: noqa: F811

pytestmark = pytest.mark.slow

LINE = "curl: (7) <b>no route</b>"
SWALLOWS_ERROR = 'for id in $(echo "curl: ($((3 + 4))) <b>no route</b>" >&2); do echo $id; done'
FACT = "wrote to standard error"


@pytest.fixture
async def bill(site):
    """Runs the job with a `parts_command`, and returns the run."""
    await site.cluster.serve(create_shell_worker())

    async def run(parts_command, *, only=None, **keys):
        keys = {"command": "true", "max_attempts": 1} | keys
        await site.client.apply_job("bill", parts_command=parts_command, **keys)
        name = (await site.client.trigger("bill", only=only)).name
        await site.cluster.advance(1)
        return await site.client.get_run(name)

    return run


async def of_job(site):
    return site.tocsin("job get bill").stdout, await site.page("/jobs/default/bill")


async def test_the_run_and_the_job_show_the_line(site, bill):
    run = await bill(SWALLOWS_ERROR)
    assert (run.state, run.children.listing_warning) == ("SUCCEEDED", LINE)
    assert FACT in run.state_reason
    assert LINE in site.tocsin(f"run get {run.name}").stdout
    assert LINE in await site.page(f"/runs/{run.name}")
    job = await site.client.get_job("bill")
    assert (job.listing_warning_run, job.listing_warning) == (run.name, LINE)
    assert all(FACT in shown and LINE in shown for shown in await of_job(site))


async def test_only_a_success_of_the_whole_job_ends_the_warning(site, bill):
    run = await bill(SWALLOWS_ERROR)
    assert (await bill("false")).state == "FAILED"
    assert (await bill("false", only=["acme"])).state == "SUCCEEDED"
    assert (await site.client.get_job("bill")).listing_warning_run == run.name
    await bill("echo acme")
    assert not any(FACT in shown for shown in await of_job(site))


@pytest.mark.parametrize("command", ["true", "echo >&2", "echo connecting >&2; echo acme"])
async def test_a_quiet_empty_list_and_a_noisy_full_one_have_no_warning(site, bill, command):
    run = await bill(command)
    assert (run.state, run.children.listing_warning) == ("SUCCEEDED", "")
    assert run.state_reason in ("", "no parts")
    assert not (await site.client.get_job("bill")).listing_warning_run


async def test_the_line_of_an_error_is_kept_if_other_lines_follow_it(bill):
    run = await bill(r"printf 'ERROR: no column ib\nLINE 1: SELECT ib\n        ^\n' >&2")
    assert run.children.listing_warning.startswith("ERROR: no column ib")


async def test_the_line_has_no_secret(bill):
    run = await bill("echo denied for $API_TOKEN >&2", env={"API_TOKEN": "k3y12345678"})
    assert run.children.listing_warning.startswith("denied for ")
    assert "k3y" not in run.children.listing_warning


async def test_the_warning_outlasts_the_retention_of_its_line(site, bill):
    run = await bill(SWALLOWS_ERROR)
    await site.cluster.advance("31d")
    await site.create("other")  # Only a log entry erases.
    job = await site.client.get_job("bill")
    assert (job.listing_warning_run, job.listing_warning) == (run.name, "")
    assert all(FACT in shown for shown in await of_job(site))
    assert not (await site.client.get_run(run.name)).children.listing_warning


async def test_a_viewer_gets_the_fact_without_the_line(site, bill):
    name = (await bill(SWALLOWS_ERROR)).name
    state = site.cluster._embedded._leader().group.replica.state
    job, run = (
        _convert.job(state, state.jobs["default/bill"]),
        _convert.run(state, state.runs[name]),
    )
    for message in job, run:
        assert LINE in str(message)
        redact(message, Caller("ann", ("viewer:default",)))
        assert LINE not in str(message)
    assert (job.listing_warning_run, FACT in run.state_reason) == (name, True)


async def test_a_listing_below_min_parts_keeps_what_it_wrote(site, bill):
    run = await bill(SWALLOWS_ERROR, min_parts=1)
    assert (run.state, run.children.error.kind) == ("FAILED", "parts-too-few")
    assert LINE in site.tocsin(f"run get {run.name}@_list").stdout
