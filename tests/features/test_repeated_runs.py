"""A run whose idempotency key repeats another's says so. Without a record, that is unknown."""

from dataclasses import replace
from unittest import mock

import pytest

from tests.support.dashboard import Pages, dashboard
from tests.support.mailing import fail_first_attempt, shop  # noqa: F401
from tocsin import Trigger
from tocsin_node.embedded import cluster as embedded
from tocsin_node.service.runs import repeats

# ruff: noqa: F811


def with_archive(*, is_enabled):
    config = embedded._config

    def changed(nodes):
        own = config(nodes)
        return replace(own, archive=own.archive.model_copy(update={"enabled": is_enabled}))

    return mock.patch.object(embedded, "_config", changed)


@pytest.mark.parametrize("part", ["", "@x"])
@pytest.mark.parametrize("first_is", ["stored", "far", "archived", "gone"])
async def test_a_run_names_the_earlier_run_of_its_key(shop, monkeypatch, first_is, part):
    names = []
    is_evicted = first_is in ("archived", "gone")

    @shop.job(parts=["x", "xx"] if part else None, keep_runs=1 if is_evicted else None)
    async def export(ctx, what: str):
        pass

    @shop.job
    async def source(ctx):
        await export.trigger_async(f"other {ctx.attempt}")
        names.append((await export.trigger_async("same")).name + part)
        fail_first_attempt(ctx)

    if first_is == "far":
        monkeypatch.setattr(repeats, "GLANCED_MAX", 1)
    with with_archive(is_enabled=first_is == "archived"):
        await shop.run(source)
    first, second = names
    glanced = await shop.client.get_run(second)
    assert glanced.repeats == (first if first_is == "stored" else None)
    searched = await shop.client.get_run(second, search_repeats=True)
    assert searched.repeats == (None if first_is == "gone" else first)
    if first_is != "gone":
        assert (await shop.client.get_run(first, search_repeats=True)).repeats is None


async def test_the_command_and_the_page_name_the_earlier_run(monkeypatch):
    async with dashboard(monkeypatch, "2027-01-01T00:00:00Z") as (cluster, url):
        pages = Pages(cluster, url)
        await pages.create("mail")
        own = await pages.client.trigger("mail")
        (first,) = await pages.client.trigger_many([Trigger("mail", work_id="0f" * 16)])
        (second,) = await pages.client.trigger_many([Trigger("mail", work_id="0f" * 16)])
        assert (await pages.client.get_run(own.name)).repeats is None
        assert "repeats" not in pages.tocsin(f"run get {own.name}").stdout
        assert "no known run" in pages.tocsin(f"run get {first.name}").stdout
        assert f"{first.name}, which has the same" in pages.tocsin(f"run get {second.name}").stdout
        assert f'"repeats": "{first.name}"' in pages.tocsin(f"run get {second.name} -o json").stdout
        assert "Repeats" not in await pages.page(f"/runs/{own.name}")
        assert "No known run" in await pages.page(f"/runs/{first.name}")
        assert f'"/runs/{first.name}">An earlier run' in await pages.page(f"/runs/{second.name}")
