"""The page of queues and workers, when they do not fit on it."""

import re

from tests.support.dashboard import Pages, dashboard
from tocsin import Worker
from tocsin_node.web.pages import cluster as page


async def test_queues_and_workers_are_paged_and_filtered(monkeypatch):
    monkeypatch.setattr(page, "PAGE_SIZE", 2)
    async with dashboard(monkeypatch, "2025-03-01T00:59:00Z") as (cluster, url):
        site = Pages(cluster, url)
        for n in range(5):
            worker = Worker(worker_id=f"w{n}", queues=[f"q{n}"], labels={"rack": f"r{n % 2}"})
            worker.add_handler("work", site.work)
            await cluster.serve(worker)

        async def shown(query):
            return " ".join(
                re.findall(r">([qw]\d)</(?:a|strong)>", await site.page(f"/queues?{query}"))
            )

        assert await shown("") == "q0 q1 w0 w1"
        query = "page=99"
        for expected in "q4 w2 w3", "q4 w4":
            text = await site.page(f"/queues?{query}")
            assert "All (5)" in text
            query = re.search(r'rel="next" href="/queues\?(.*?)"', text)[1]
            assert await shown(query) == expected
        assert await shown("q=rack%3Dr1") == "w1 w3"
        assert await shown("show=draining") == "q0 q1"
        assert [each.worker_id for each in await site.client.list_workers(queue="q3")] == ["w3"]
