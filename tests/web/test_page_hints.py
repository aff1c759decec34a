"""What the pages point to: the run behind a late job, a runbook, and who watches a job."""

import asyncio
import json
import re
import urllib.request

import pytest

from tests.support import api, web_cluster
from tests.support.dashboard import FOREVER_S
from tests.support.web_steps import ended, page, tocsin
from tests.web.test_failures import problems, site  # noqa: F401
from tocsin import Cron, Job, Notify, Permanent, Worker
from tocsin_node.service import _scans
from tocsin_node.service.warnings import central_paging
from tocsin_node.web.pages import links

# ruff: noqa: F811


@pytest.mark.slow
async def test_a_late_job_is_shown_once_with_the_run_that_holds_it_up(site):
    worker = Worker()

    @worker.handler
    async def hang(ctx):
        await site.cluster.sleep(FOREVER_S)

    await site.cluster.serve(worker)
    for name, cron in ("often", "* * * * *"), ("seldom", "0,8 * * * *"):
        job = Job(name=name, handler="hang", schedules=[Cron(cron)], overlap_policy="QUEUE_ALL")
        await site.client.apply_job(job)
    await site.cluster.advance("11m30s")
    assert await problems(site) == [
        "Late Due and not started"
        " default/often is 9m 30s late, with 9 runs waiting."
        " It is held up by run 20250301T010000Z ."
        " default/seldom is 2m 30s late. It is held up by run 20250301T010000Z . Pending runs"
    ]
    assert 'href="/runs/default/often/20250301T010000Z"' in await site.page("/")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("See https://wiki.example/a?b=1&c=2#d.", ["https://wiki.example/a?b=1&c=2#d"]),
        (
            "(http://a.example/x_(y)), HTTP://b.example!",
            ["http://a.example/x_(y)", "HTTP://b.example"],
        ),
        ('<https://a.example/Überweisung>"', ["https://a.example/Überweisung"]),
        ("https://a.example/\u202egpj.exe", ["https://a.example/"]),
        ("javascript:alert(1) data:text/html,x ftp://a.example //a.example www.a.example", []),
        ("xhttp://a.example https:// http://.", []),
    ],
)
def test_only_http_urls_become_links(text, expected):
    pieces = links.pieces(text)
    assert [piece.url for piece in pieces if piece.url] == expected
    assert "".join(piece.text for piece in pieces) == text


async def test_a_url_in_a_description_is_a_link_and_the_rest_is_text(site):
    url = "https://wiki.example/" + "runbooks/" * 10 + "?a=1&b='2'x"
    await site.create("bill", description=f'<b>Runbook</b>: {url}"><i>')
    for path in "/jobs/default/bill", "/jobs":
        markup = (await asyncio.to_thread(read, site.url + path)).decode()
        (address,) = re.findall(r'<a class="external" href="(.*?)" rel="noopener', markup)
        assert address == url.replace("&", "&amp;").replace("'", "&#39;")
        assert "&lt;b&gt;Runbook&lt;/b&gt;" in markup
        assert '"><i>' not in markup


def read(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, timeout=api.DEADLINE_S) as response:
        return response.read()


@pytest.mark.parametrize("has_series", [True, False])
@pytest.mark.slow
async def test_central_paging_watches_a_job_while_it_is_scraped(tmp_path, monkeypatch, has_series):
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)  # never answer from an earlier scan
    address, with_web = api.free_address(), web_cluster.with_web
    monkeypatch.setattr(
        web_cluster,
        "with_web",
        lambda text: with_web(text).replace("web:", f'http: "{address}", web:'),
    )
    settings = f"metrics: {json.dumps({'jobs': has_series})}\n"
    async with web_cluster.web_cluster(tmp_path, secured=True, more=settings) as web:
        worker = Worker(credentials=web.cluster.admin_file, queues=["red", "blue"])

        @worker.handler
        def broken(ctx):
            raise Permanent("no")

        async def warned():
            return [
                "No subscription watches" in await page(web, "/jobs/red/bill"),
                "Nobody is notified" in await page(web, "/"),
                "no active subscription watches" in (report := await tocsin(web, "doctor")),
                "nobody would hear" in report,
            ]

        async with web_cluster.working(worker):
            await web.client.apply_job(Job(name="red/bill", handler="broken", queue="red"))
            await web.client.apply_job(
                Job(name="blue/ops", handler="broken", queue="blue", notify=Notify(["dead_letter"]))
            )
            await ended(web, await web.client.trigger("red/bill"))
            assert await warned() == [True, *[not has_series] * 3]
            assert "Central paging" not in await page(web, "/jobs/red/bill")

            (server,) = web.cluster.servers.values()
            server._services.warnings.central_paging._scrape_ms -= central_paging.UNSCRAPED_MS
            assert await warned() == [True] * 4
            list(server.metrics.registry.collect())  # as a scrape does
            assert ("Central paging" in await page(web, "/jobs/red/bill")) is has_series
            assert await warned() == [not has_series] * 4
