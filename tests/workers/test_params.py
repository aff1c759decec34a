"""A parameter arrives unchanged in every kind of job, and has no other effect."""

import ipaddress
import json
from dataclasses import replace
from urllib.parse import parse_qsl, urlsplit

from tests.support.http_site import site
from tests.support.web_cluster import web_cluster, working
from tocsin import Job, Param, Worker
from tocsin.testing import run_handler
from tocsin.workers.http import AddressPolicy, create_http_worker
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.kubernetes._manifest import build_job
from tocsin.workers.shell import create_shell_worker
from tocsin.workers.shell_payload import ShellPayload

__all__ = ["site"]

PARAMS = [Param("text"), Param("dry_run", default=True)]
LOCAL = AddressPolicy(networks=(ipaddress.ip_network("127.0.0.1/32"),))


def echo(ctx, text, dry_run):
    return [text, dry_run]


async def test_text_is_only_text(tmp_path, site):
    marker = tmp_path / "marker"
    text = f"""'a' "b" $(touch {marker}) `touch {marker}` """
    text += """$HOME\\\r\nX-A: 1\n<b>é</b>&x=1#/../{{run}}%41+\n"""
    command = 'printf "%s|%s" "$TOCSIN_PARAM_TEXT" "$TOCSIN_PARAM_DRY_RUN" > out'
    payloads = {
        "command": ("shell", ShellPayload(command, cwd=str(tmp_path))),
        "query": ("http", HttpPayload(url=f"{site.url}/q?text=old&keep=1#part")),
        "body": (
            "http",
            HttpPayload(url=f"{site.url}/b", method="POST", body='{"job": "{{job}}"}'),
        ),
    }
    async with web_cluster(tmp_path, web=False) as cluster:
        client, path = cluster.client, cluster.config.path
        worker = Worker(path)
        worker.add_handler("thread", echo)
        worker.add_handler("process", echo, executor="process")
        worker.add_handler("raw", lambda ctx, payload: list(ctx.params.values()), raw=True)

        @worker.handler("coroutine")
        async def with_defaults(ctx, text="", dry_run=None):
            return [text, dry_run]

        async def result(name, handler, payload=b""):
            await client.apply_job(Job(name=name, handler=handler, payload=payload, params=PARAMS))
            run = await client.trigger(name, params={"text": text})
            return (await run.wait(timeout=60, check=True)).result_json

        async with (
            working(worker),
            working(create_shell_worker(path)),
            working(create_http_worker(path, policy=LOCAL)),
        ):
            for name in ("thread", "process", "raw", "coroutine"):
                assert await result(name, name) == [text, True], name
            for name, (handler, payload) in payloads.items():
                await result(name, handler, payload.to_json_bytes())
    assert (tmp_path / "out").read_bytes().decode() == f"{text}|true"
    assert not marker.exists()
    (_, target, headers, _), (_, body_target, _, body) = site.requests
    assert urlsplit(target).path == "/q"
    assert parse_qsl(urlsplit(target).query) == [("keep", "1"), ("text", text), ("dry_run", "true")]
    assert "X-A" not in headers
    assert body_target == "/b"
    assert json.loads(body) == {"job": "default/body", "text": text, "dry_run": True}


def test_a_pod_gets_a_variable_that_kubernetes_does_not_expand():
    context = replace(run_handler(lambda ctx: None).context, params={"text": "'a' $(HOME)\n<b>"})
    job = build_job(context, {"spec": {"containers": [{"name": "main"}]}}, "account", 60)
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert {"name": "TOCSIN_PARAM_TEXT", "value": "'a' $$(HOME)\n<b>"} in container["env"]
