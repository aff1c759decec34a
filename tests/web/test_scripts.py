"""Scripts over HTTP, and in `tocsin doctor`."""

import base64
import json
from dataclasses import replace

import pytest

from tests.cli.test_login import run
from tests.cli.test_scripts import OLD, RAW, SCRIPT, store_as_an_older_client
from tests.support import web_cluster as support
from tests.web.test_job_json import call
from tocsin._specs.job_words import document_of
from tocsin.workers.shell_payload import ShellPayload
from tocsin_node.web.pages import job_form

MESSAGE = {"name": "b", "handler": "shell", "payload": base64.b64encode(RAW.payload).decode()}


async def test_the_line_counts_over_http(tmp_path):
    async with support.web_cluster(tmp_path, secured=True) as site:
        await call(site, "CreateJob", {"job": "a", "command": SCRIPT})
        await call(site, "CreateJob", {"job": MESSAGE})
        await call(site, "ApplyJobs", {"jobs": [MESSAGE | {"name": "c"}]})
        found = [json.loads(job.payload)["shebang"] async for job in site.client.list_jobs()]
        assert found == [True] * 3


async def test_doctor_names_the_jobs_whose_line_is_ignored(tmp_path):
    async with support.web_cluster(tmp_path, secured=True, web=False) as site:
        admin = "--credentials", site.teams.cluster.admin_file

        async def findings():
            found = json.loads((await run("doctor", "-o", "json", *admin)).stdout)["findings"]
            return [each for each in found if each["check"] == "scripts"]

        await store_as_an_older_client(site.client, name="red/old", queue="red")
        await site.client.apply_job("red/new", command=SCRIPT, queue="red")
        (finding,) = await findings()
        assert (finding["level"], finding["message"][-9:]) == ("warning", "(red/old)")
        counted = await (await site.teams.user("monitor")).call(
            "ListWarnings", kinds=["ignored_shebang"]
        )
        assert [(each.job_count, list(each.jobs)) for each in counted.warnings] == [(1, [])]
        fix = finding["fix"].partition("run: tocsin ")[2].replace("JOB", "red/old")
        await run(*fix.split(), *admin)
        assert await findings() == []


@pytest.mark.parametrize("payload", [OLD, ShellPayload(SCRIPT).to_json_bytes()])
def test_the_dashboards_form_keeps_the_interpreter(payload):
    form = job_form.form_of(document_of(replace(RAW, name="default/a", payload=payload)))
    document, _ = job_form.draft_of(form).read()
    assert document.job.payload == payload
