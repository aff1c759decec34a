"""The list of undone work on the overview and a job's page, and what its buttons do."""

import asyncio
import re
from dataclasses import replace

import pytest

from tests.support.billing_site import CUSTOMERS, billing  # noqa: F401
from tests.support.dashboard import Pages, asking, dashboard
from tests.support.old_schemas import leading_at
from tests.web.test_failures import ONCE, site, text  # noqa: F401
from tocsin import Cron, Worker
from tocsin.errors import Unavailable
from tocsin.v1 import job_pb2
from tocsin_node.embedded import cluster as embedded
from tocsin_node.web.pages import undone
from tocsin_node.web.pages.view import View

# ruff: noqa: F811

REPAIR = "JobService/RepairUndone"
TRIGGER = "JobService/TriggerJob", {"name": "default/ingest"}
PAGE = "/jobs/default/ingest"
ALL_CLEAR = "Nothing needs attention"


async def sections(site, path="/"):
    """The markup of the rows that need attention, and of the quiet ones."""
    card = re.search(r'(?s)<section class="card" id="undone">.*?</section>', await site.page(path))
    loud, _, quiet = (card[0] if card else "").partition('<div id="quiet">')
    return loud, quiet


def entries(markup):
    return re.findall(r'(?s)<li class="entry">.*?</li>', markup)


def words(markup):
    """Each entry's text, without its buttons."""
    return [text(entry.partition('<span class="actions">')[0]) for entry in entries(markup)]


async def trigger(site, count=1, job="ingest"):
    names = [(await site.client.trigger(job)).name for _ in range(count)]
    await site.cluster.advance(1)
    return names


async def test_a_failed_night_stays_listed_through_a_later_success(billing):
    site = Pages(billing.cluster, billing.url)
    billing.declined = {(1, "globex")}
    await billing.advance("25h")
    assert ALL_CLEAR not in await site.page("/")
    for path in "/", "/?namespace=pay", "/jobs/pay/bill":
        loud, quiet = await sections(site, path)
        (entry,) = words(loud)
        assert re.fullmatch(r"Failed Mar 1 2025, 01:00:00 · globex .*card expired.*", entry)
        assert not quiet
    assert ALL_CLEAR not in await site.page("/?namespace=pay")
    assert "1 undone" in await site.page("/jobs?show=undone")

    billing.declined.clear()
    await site.press(await site.page("/jobs/pay/bill"), "Repair")
    assert billing.charges == {(day, name): 1 for day in (1, 2) for name in CUSTOMERS}
    assert billing.reports == {1: 1, 2: 1}
    assert ALL_CLEAR in await site.page("/")


async def test_showing_a_plan_starts_nothing(site):
    await site.create("ingest", **ONCE)
    await trigger(site)
    body = {"parent": "default/ingest", "validateOnly": False}
    assert "start 1 run with its usual key" in await site.dialog(REPAIR, body)
    await site.cluster.advance(5)
    assert site.started == ["ingest"]
    for bad in {"parent": 1}, {"parent": "A B"}, {"unknown": ""}:
        await site.post("/dialog", asking(REPAIR, bad), status=400)
    assert "no job in namespace other" in (await site.dialog(REPAIR, {"parent": "other"})).lower()
    await site.create("other/idle")
    assert "data-possible" not in await site.dialog(REPAIR, {"parent": "other"})


@pytest.mark.parametrize("keep_runs", [1, 100])
async def test_failed_times_are_repaired_even_if_their_runs_are_evicted(site, keep_runs):
    schedules = [Cron("0-8 1 * * *")]
    await site.create("ingest", schedules=schedules, latest_only=False, keep_runs=keep_runs, **ONCE)
    await site.cluster.advance("10m")
    site.failing.clear()
    loud, _ = await sections(site, PAGE)
    oldest = entries(loud)[0]
    await site.page(re.search('href="(.*?)"', oldest)[1], status=303 if keep_runs == 1 else 200)
    await site.press(oldest, "Repair")
    left = [each.nominal_time.minute for each in await site.client.list_undone()]
    assert (len(site.started), left) == (10, list(range(1, 9)))
    await site.press((await site.page(PAGE)).partition('id="content"')[0], "Repair")
    await site.cluster.advance(30)
    assert (len(site.started), await sections(site, PAGE)) == (18, ("", ""))


async def test_dismissing_all_leaves_a_run_that_failed_after_the_page_was_shown(site):
    await site.create("ingest", **ONCE)
    await site.cluster.advance(0.25)  # The bound must keep its milliseconds.
    await trigger(site, 2)
    shown, _ = await sections(site)
    (later,) = await trigger(site)
    await site.press(shown, "Dismiss all", note="sent by hand")
    assert [each.run for each in await site.client.list_undone()] == [later]


async def test_dismissing_one_entry_leaves_the_others(site):
    await site.create("ingest", overlap_policy="ALLOW", **ONCE)
    names = await trigger(site, 3)
    entry = next(each for each in entries((await sections(site))[0]) if names[1] in each)
    await site.press(entry, "Dismiss")
    assert {each.run for each in await site.client.list_undone()} == {names[0], names[2]}
    assert len(site.started) == 3


async def test_a_job_with_many_entries_does_not_hide_another(site):
    site.failing.add("load")
    for name in "ingest", "load":
        await site.create(name, overlap_policy="ALLOW", **ONCE)
    await asyncio.gather(
        trigger(site, job="load"), *(site.client.trigger("ingest") for _ in range(60))
    )
    await site.cluster.advance(1)
    loud, _ = await sections(site)
    many, other = entries(loud)
    assert text(many).startswith("Failed 60 runs · List each one 60 runs")
    assert "default/load" in other

    path, seen = f"{PAGE}?each=1", []
    while path:
        loud, _ = await sections(site, path)
        seen += words(loud)
        following = re.search(r'rel="next" href="(.*?)"', loud)
        path = following and following[1]
    assert len(set(seen)) == len(seen) == 60
    await site.press(loud, "Dismiss all")
    assert [each.job for each in await site.client.list_undone()] == ["default/load"]
    await site.page(f"{PAGE}?undone_page=nonsense", status=400)


async def test_quiet_entries_are_set_apart_and_are_not_nothing(billing):
    site = Pages(billing.cluster, billing.url)
    site.tocsin("job update pay/bill --tolerate 1")
    billing.declined = {(1, "globex")}
    await billing.advance("5m")
    loud, quiet = await sections(site)
    assert (words(loud), words(quiet)[0].split()[0]) == ([], "Tolerated")
    assert ALL_CLEAR not in await site.page("/")

    billing.declined = {(2, "acme"), (2, "globex"), (3, "acme")}
    await billing.advance("48h")
    loud, quiet = await sections(site)
    assert (len(entries(loud)), len(entries(quiet))) == (1, 2)
    assert ">Dismiss all<" not in quiet  # It would also dismiss the failed night.
    await site.press(entries(quiet)[0], "Repair")
    assert (billing.charges[1, "globex"], billing.reports[1]) == (1, 1)


async def test_a_gap_is_repaired_only_by_its_own_button(site):
    site.failing.clear()
    fields = {"schedules": [Cron("0 * * * *")], "latest_only": False}
    await site.create("ingest", **fields)
    await site.cluster.advance("5m")
    await site.client.delete_job("ingest")
    await site.cluster.advance("2h")
    await site.create("ingest", **fields)
    loud, _ = await sections(site)
    assert re.match("Gap 2 times, .* if no other job has done that work", words(loud)[0])
    assert "Repair all" not in loud
    await site.press(loud, "Repair with the gap")
    assert site.started == ["ingest"] * 3


def fail_lists(monkeypatch, error):
    call = View.call

    async def failing(view, request):
        if isinstance(request, job_pb2.ListUndoneRequest):
            raise error
        return await call(view, request)

    monkeypatch.setattr(View, "call", failing)


async def test_a_list_that_cannot_be_read_is_not_called_empty(site, monkeypatch):
    await site.create("ingest")
    assert ALL_CLEAR in await site.page("/")
    assert "undone work" not in await site.dialog(*TRIGGER)
    fail_lists(monkeypatch, Unavailable("the leader is busy"))
    assert ALL_CLEAR not in await site.page("/")
    for path in "/", PAGE:
        assert "The list could not be read: the leader is busy" in text(await site.page(path))
    assert "may have undone work" in await site.dialog(*TRIGGER)


async def test_a_list_that_lacks_a_shard_is_not_called_empty(site, monkeypatch):
    call = View.call

    async def without_a_shard(view, request):
        if isinstance(request, job_pb2.ListUndoneRequest):
            view.missing_shards.add(1)
        return await call(view, request)

    await site.create("ingest")
    monkeypatch.setattr(View, "call", without_a_shard)
    page = await site.page("/")
    assert "some shards did not answer" in page
    assert ALL_CLEAR not in page


@pytest.fixture
def _before_the_list(monkeypatch):
    config = embedded._config
    monkeypatch.setattr(embedded, "_config", lambda nodes: replace(config(nodes), held_schema=11))
    with leading_at(11):
        yield


@pytest.mark.usefixtures("_before_the_list")
async def test_work_from_before_the_upgrade_keeps_its_advice_and_buttons(monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T00:59:00Z") as (cluster, url):
        site, worker = Pages(cluster, url), Worker()
        worker.add_handler("work", site.work)
        await cluster.serve(worker)
        site.failing.add("ingest")
        await site.create("ingest", schedules=[Cron("0,1 1 * * *")], **ONCE)
        await site.create("load", after=["ingest"])
        await trigger(site)
        await cluster.advance("5m")
        held = await sections(site)
        await site.client.finalize_upgrade()
        await cluster.advance(5)
        loud, quiet = await sections(site)
        # Only the advice for a time changes, because a held cluster refuses a period.
        assert "tocsin run retry default/ingest/20250301T010000Z" in held[1]
        for now, before in zip((loud, quiet), held, strict=True):
            assert [each.partition("tocsin")[0] for each in words(now)] == [
                each.partition("tocsin")[0] for each in words(before)
            ]
        assert "Repair all" not in loud + quiet
        # A triggered run and the newest result page, as they did before the upgrade.
        (triggered, second), (first,) = entries(loud), entries(quiet)
        assert "tocsin run retry default/ingest/" in triggered
        assert "tocsin job repair default/ingest --from 2025-03-01T01:00:00Z" in first

        site.failing.clear()
        site.started.clear()
        await site.press(triggered, "Retry")
        await site.press(first, "Repair")
        await site.press(second, "Dismiss")
        assert site.started == ["ingest", "load"] * 2
        assert await site.client.list_undone() == []


async def test_a_trigger_asks_first_while_work_is_undone(site):
    await site.create("ingest", **ONCE)
    assert "has undone work" not in await site.dialog(*TRIGGER)
    await trigger(site)
    rpc, body = TRIGGER
    pressed = asking(rpc, body) | {"options": None}
    for asked in pressed, pressed | {"body": {}, "selected": [body["name"]]}:
        assert "default/ingest has undone work" in await site.post("/dialog", asked)
    await site.cluster.advance(5)
    assert site.started == ["ingest"]


async def test_a_viewer_gets_the_list_and_no_button(site, monkeypatch):
    await site.create("ingest", **ONCE)
    await trigger(site, 2)
    monkeypatch.setattr(View, "has", lambda self, role, name="": role == "viewer")
    for path in "/", PAGE:
        assert len(entries((await sections(site, path))[0])) == 2
        assert "data-body" not in await site.page(path)


@pytest.mark.parametrize("keep_runs", [1, 100])
@pytest.mark.parametrize("path", ["/grid?namespace=pay", "/grid?job=pay/report"])
async def test_the_grids_repair_repeats_no_success_and_changes_no_key(billing, path, keep_runs):
    """The first night was written off, and the other two are undone."""
    site = Pages(billing.cluster, billing.url)
    site.tocsin(f"job update pay/bill --keep-runs {keep_runs}")
    billing.declined = {(1, "globex"), (2, "acme"), (3, "acme")}
    await billing.advance("49h")
    site.tocsin("job dismiss pay/bill --run pay/bill/20250301T010000Z")
    billing.declined.clear()
    await site.press(await site.page(path), "Repair")
    charges = {(day, name): 1 for day in (1, 2, 3) for name in CUSTOMERS}
    del charges[1, "globex"]
    assert (billing.charges, billing.reports) == (charges, {2: 1, 3: 1})
    assert {len(keys) for keys in billing.keys.values()} == {1}


async def test_a_page_reads_a_short_list_with_one_call(billing, monkeypatch):
    site, call, requests = Pages(billing.cluster, billing.url), View.call, []

    async def counting(view, request):
        requests.append(type(request))
        return await call(view, request)

    site.tocsin("job update pay/bill --tolerate 1")
    billing.declined = {(day, "acme") for day in range(1, 9)} | {(8, "globex")}
    await billing.advance("169h")
    monkeypatch.setattr(View, "call", counting)
    loud, quiet = await sections(site)
    assert (len(entries(loud)), len(entries(quiet))) == (1, undone.ROWS_PER_JOB)
    assert ("All entries" in loud, "All entries" in quiet) == (False, True)
    assert requests.count(job_pb2.ListUndoneRequest) == 1
