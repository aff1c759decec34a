"""An empty list of parts fails, unless the job says that it is normal."""

import pytest
import yaml

from tests.web.test_failures import site  # noqa: F401
from tocsin.workers.shell import create_shell_worker

# ruff: noqa: F811

pytestmark = pytest.mark.slow


@pytest.fixture
async def bill(site):
    """Deploys the job with a `parts_command`, runs it, and returns the run."""
    await site.cluster.serve(create_shell_worker())

    async def run(parts_command, **keys):
        keys = {"command": "true", "max_attempts": 1} | keys
        await site.client.apply_job("bill", parts_command=parts_command, **keys)
        name = (await site.client.trigger("bill")).name
        await site.cluster.advance(1)
        return await site.client.get_run(name)

    return run


async def test_an_empty_list_fails_with_its_output_and_the_way_to_allow_it(site, bill):
    run = await bill("echo no route >&2")
    assert (run.state, run.children.error.kind) == ("FAILED", "parts-too-few")
    assert "set min_parts to 0" in run.children.error.message
    assert "no route" in site.tocsin(f"run get {run.name}@_list").stdout
    assert "min_parts" not in site.tocsin("job export bill").stdout


async def test_zero_allows_an_empty_list_and_outlasts_an_edit_and_an_export(site, bill):
    assert (await bill("true", min_parts=0)).state == "SUCCEEDED"
    site.tocsin("job update bill --priority 7")
    assert yaml.safe_load(site.tocsin("job export bill").stdout)["min_parts"] == 0
    site.tocsin("job update bill --unset min_parts")
    assert (await site.client.get_job("bill")).min_parts == 1
    site.tocsin("job update bill --min-parts 0")
    assert (await site.client.get_job("bill")).min_parts == 0


async def test_the_default_comes_and_goes_with_the_listing(site):
    await site.client.apply_job("bill", command="true")
    site.tocsin("job update bill --parts-command ./customers")
    assert (await site.client.get_job("bill")).min_parts == 1
    site.tocsin("job update bill --unset parts_command")
    assert (await site.client.get_job("bill")).min_parts is None
