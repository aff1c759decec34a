"""Members restore missing copies of run logs, and a removed member hands its logs over."""

import asyncio
import itertools
import shutil

import pytest

from tests.support.api import DEADLINE_S, until
from tests.support.stored_logs import small_logs
from tests.web.test_logs import RUN, append, site  # noqa: F401
from tocsin_node.runlogs import repair
from tocsin_node.runlogs.membership import Membership

# ruff: noqa: F811 - the fixture is imported


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for name in ("CHECK_EVERY_S", "RETRY_S", "SETTLE_S", "IDENTITY_S"):
        monkeypatch.setattr(repair, name, 0.05)


async def inform(site, *members, removed=()):
    """Does what the nodes do for their web processes."""
    stores = {node: url for node, url in site.config.web_urls().items() if node not in removed}
    for node in members or site.servers:
        site.apps[node].state.node_link.update(Membership(stores, node in removed))


def is_whole(site, node, size):
    small = small_logs(site.config.node_data_dir(node) / "logs").values()
    in_row = any(log.is_complete and len(log.data) == size for log in small)
    return in_row or any((log / f"end-{size}").exists() for log in site.logs_on(node))


def roles(site):
    """The two members that hold the log, and the third."""
    return sorted(site.servers, key=lambda node: not site.logs_on(node))


async def test_a_member_that_lost_its_disk_leaves_two_copies_again(site):
    await append(site, 0, b"whole", last=True)
    lost, kept, spare = roles(site)
    await inform(site)
    await site.stop_web(lost)
    shutil.rmtree(site.logs_on(lost)[0].parent)
    await site.start_web(lost)
    await inform(site, lost)
    await until(lambda: is_whole(site, lost, 5) or is_whole(site, spare, 5))
    await site.stop_web(kept)
    assert await site.read(RUN) == b"whole"


async def test_a_silent_member_is_replaced_only_after_a_while(site, monkeypatch):
    await append(site, 0, b"whole", last=True)
    silent, kept, spare = roles(site)
    await site.stop_web(silent)
    await inform(site, kept, spare)
    assert (await site.apps[kept].state.log_repair.make_pass()).copied == 0
    assert not site.logs_on(spare)
    monkeypatch.setattr(repair, "ABSENT_S", 0)
    await until(lambda: is_whole(site, spare, 5))


async def test_parts_on_different_members_are_completed_and_then_left_alone(site):
    await append(site, 0, b"one ")
    first, second, third = roles(site)
    await site.stop_web(first)
    await append(site, 4, b"two", last=True, node=second)
    await site.start_web(first)
    shutil.rmtree(site.logs_on(second)[0].parent)
    await inform(site)
    await until(lambda: is_whole(site, first, 7))
    await until((site.logs_on(third)[0] / "0").exists)
    for node in site.servers:
        assert (await site.apps[node].state.log_repair.make_pass()).copied == 0
    await site.stop_web(first)
    assert await site.read(RUN) == b"one two"


async def test_removed_members_hand_over_before_they_end(site):
    await append(site, 0, b"whole", last=True)
    *leaving, remaining = roles(site)
    ended = {node: asyncio.Event() for node in leaving}
    for node, event in ended.items():
        site.apps[node].state.node_link.on_handed_over = event.set
    await inform(site)
    await inform(site, removed=leaving)
    async with asyncio.timeout(DEADLINE_S):
        for node, event in ended.items():
            await event.wait()
            assert is_whole(site, remaining, 5)
            await site.stop_web(node)
    assert await site.read(RUN) == b"whole"


@pytest.mark.parametrize("failing_read", [1, 2])
async def test_a_handover_repeats_a_read_that_failed(site, monkeypatch, failing_read):
    await append(site, 0, b"whole", last=True)
    leaving, lost, remaining = roles(site)
    await site.stop_web(lost)
    state, ended = site.apps[leaving].state, asyncio.Event()
    rows, reads = state.logs._store._rows, itertools.count(1)

    def get(key, real=rows.get):
        if state.log_repair._membership.removed and next(reads) == failing_read:
            raise OSError("too many open files")
        return real(key)

    monkeypatch.setattr(rows, "get", get)
    state.node_link.on_handed_over = ended.set
    await inform(site, remaining)
    await inform(site, leaving, remaining, removed=[leaving, lost])
    await asyncio.wait_for(ended.wait(), DEADLINE_S)
    assert is_whole(site, remaining, 5)


async def test_a_handover_that_nobody_takes_ends_with_a_warning(site, monkeypatch, caplog):
    monkeypatch.setattr(repair, "HANDOVER_STALL_S", 0.2)
    await append(site, 0, b"whole", last=True)
    leaving, *others = roles(site)
    for node in others:
        await site.stop_web(node)
    await inform(site, leaving, removed=[leaving])
    await until(lambda: "no member took 1 run logs" in caplog.text)


async def test_copies_are_sent_at_the_bounded_rate(site, monkeypatch):
    await append(site, 0, b"one ")
    await append(site, 10, b"two", last=True)
    lost, kept, spare = roles(site)
    shutil.rmtree(site.logs_on(lost)[0].parent)
    monkeypatch.setattr(repair, "BYTES_PER_S", 0.001)
    await inform(site)
    await until(lambda: site.logs_on(lost) or site.logs_on(spare))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(site.apps[kept].state.log_repair.make_pass(), 0.3)
    assert not is_whole(site, lost, 13)
    assert not is_whole(site, spare, 13)


async def test_only_members_may_list_or_copy_logs(site):
    await inform(site)
    copy = {"key": "a" * 64, "owner": "by-" + "b" * 32, "namespace": "red", "job": "c" * 16}
    copy |= {"failed": False, "idle_s": 0, "data": "eA=="}
    published = (await site.http("/v1/logs/member/identity", {}, token="", node="n2")).content
    for token in (site.token, "n2/guess", f"n2/{published.decode()[1:-1]}", "n9/guess", ""):
        for name, body in (("copy", copy), ("inventory", {"keys": []})):
            response = await site.http(f"/v1/logs/member/{name}", body, token=token)
            assert response.status == (403 if token else 401)
    member = site.apps["n2"].state.log_repair.token
    for change in ({"key": "../x"}, {"owner": "../x"}, {"namespace": "a/b"}, {"job": "c\n"}):
        assert (await site.http("/v1/logs/member/copy", copy | change, token=member)).status == 400
    assert not site.logs_on("n1")
    assert (await site.http("/v1/logs/member/copy", copy, token=member)).status == 200
