"""Searches find what a plain scan finds, with little work, however they are interrupted."""

import random
import sys
from collections import Counter

import pytest

from tests.features.test_archived_runs import cluster, covering, job, listed, ran, settings
from tests.support.searches import allow_queries
from tocsin.client import _runs
from tocsin_node.archive import reading
from tocsin_node.service.history import _clues, runs
from tocsin_node.service.runs import reads

__all__ = ["cluster", "settings"]

NAMES = [f"{namespace}/j{number}" for namespace in ("red", "blue", "red-x") for number in range(3)]
DESCRIPTIONS = "", "Große Straße", "\u212aelvin ﬁle", "Nightly REPORT", "отчёт"
WORDS = (
    *("j1", "RED/J", "j2/manual", "manual-x", "o1", "owner", "strasse", "sse", "kelvin", "file"),
    *("y rep", "ОТЧЁТ", "permanent", "failed", "ceed", "order", "gross", "%", "_", "done", "work"),
)


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(_runs, "PAGE_SIZE", 3)
    monkeypatch.setattr(runs, "WINDOW_MAX", 5)
    monkeypatch.setattr(reads, "SCANNED_AT_ONCE", 2)


async def play(cluster, rng):
    """Returns the facts of each run that can still be read, by name."""
    client, defined, facts = cluster.client, {}, {}
    await cluster.advance("1m")
    for step in range(25):
        for name in rng.sample(NAMES, 3):
            if name in defined and rng.random() < 0.15:
                keeps = rng.random() < 0.7
                await client.delete_job(name, keep_archived_runs=keeps)
                del defined[name]
                facts = {k: v for k, v in facts.items() if keeps or v["job"] != name}
                continue
            if name not in defined or rng.random() < 0.3:
                owner, about = f"o{rng.randrange(4)}", rng.choice(DESCRIPTIONS)
                defined[name] = {"label.owner": owner, "about": about}
                await client.apply_job(job(name, labels={"owner": owner}, description=about))
            fail, key = rng.random() < 0.2, rng.choice([None, None, "Order-1", "groß"])
            request_id = f"{rng.choice('xyyy')}{step}-{NAMES.index(name)}"
            run = await client.trigger(name, key=key, args={"fail": fail}, request_id=request_id)
            state, kind = ("FAILED", "Permanent") if fail else ("SUCCEEDED", "")
            own = defined[name] | {"job": name, "state": state, "key": key, "step": step}
            text = (
                f"{run.name} {own['about']} {state} {kind} owner {own['label.owner']} {key or ''}"
            )
            facts[run.name] = own | {"text": text.casefold(), "created": run.create_time}
            facts[run.name]["fail"] = fail
        await cluster.advance(1)
    return facts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_a_search_finds_what_a_plain_scan_finds(cluster, monkeypatch, seed):
    rng = random.Random(seed)
    facts = await play(cluster, rng)
    ordered = sorted(facts, key=lambda name: (facts[name]["created"], name), reverse=True)
    exact = [("label.owner", "o1"), ("label.owner", "o"), ("key", "Order-1"), ("state", "FAILED")]
    searches = {f'text="{word}"': lambda f, w=word: w.casefold() in f["text"] for word in WORDS}
    for key, value in [*exact, ("job", "red/j1")]:
        searches[f"{key}={value}"] = lambda f, key=key, value=value: f[key] == value
    searches['search="fail":true'] = lambda f: f["fail"]
    searches["search=gross"] = lambda f: "gross" in f["text"]
    middle = facts[ordered[len(ordered) // 2]]
    searches[f"ended>={middle['created'].isoformat()}"] = lambda f: f["step"] >= middle["step"]
    for terms in "queue=default", "handler=wo*", "cause=TRIGGER", "delivery=false", "child=any":
        searches[terms] = lambda f: True
    for terms in "queue=work", "delivery=true", "param.fail=true", "child=true":
        searches[terms] = lambda f: False
    for terms in [*([each] for each in searches), *(rng.sample([*searches], 2) for _ in range(9))]:
        scope, reaches = rng.choice(["", "", "red"]), []
        allow_queries(monkeypatch, rng.choice([3, 4, 5, 6, 99, 99]))
        monkeypatch.setattr(runs, "JOBS_MAX", rng.choice([2, 99, 99]))
        expected = [
            name
            for name in ordered
            if name.startswith(scope and f"{scope}/")
            and all(searches[each](facts[name]) for each in terms)
        ]
        found = await listed(cluster, scope, " ".join(terms), on_reach=reaches.append)
        assert (found, {each.problem for each in reaches} - {""}) == (expected, set()), terms


@pytest.mark.parametrize("lost", ["floor", "gap"])
async def test_a_run_is_found_without_its_definition(cluster, monkeypatch, lost):
    await cluster.client.apply_job(job("red/a", labels={"owner": "lost"}))
    name, time_ms = await ran(cluster), int(cluster.now.timestamp() * 1000)
    await cluster.client.apply_job(job("red/a"))
    for _ in range(8):
        await cluster.advance("1m")
        await ran(cluster)
    query = reading.query

    def without_definitions(database, *arguments):
        database.sql.execute("DELETE FROM definitions WHERE time_ms < ?", (time_ms,))
        return query(database, *arguments)

    monkeypatch.setattr(reading, "query", without_definitions)
    covering(monkeypatch, **{"floor": {"since_ms": time_ms}, "gap": {"gaps": [(1, time_ms)]}}[lost])
    assert await listed(cluster, "", "label.owner=lost") == [name]


async def test_the_work_of_a_search_does_not_follow_other_jobs_runs(cluster, monkeypatch):
    await cluster.client.apply_job(job("blue/rare", labels={"owner": "o7"}))
    names = [await ran(cluster, "blue/rare", key="k") for _ in range(2)][::-1]
    work, query, decode = Counter(), reading.query, runs.decode_run

    def counting(database, text, values, timeout_s):
        work["queries"] += 1
        return query(database, text, values, timeout_s)

    monkeypatch.setattr(reading, "query", counting)
    monkeypatch.setattr(runs, "decode_run", lambda each: work.update(["decoded"]) or decode(each))
    costs = []
    for count in 10, 40:
        for _ in range(count):
            await ran(cluster)
        work.clear()
        for terms in "label.owner=o7", "text=rare", "key=k":
            assert await listed(cluster, "", terms) == names
        costs.append(dict(work))
    assert costs[0] == costs[1]
    assert work["decoded"] == 3


def test_every_character_that_folds_to_ascii_is_known():
    wide = map(chr, range(128, sys.maxunicode + 1))
    assert [each for each in wide if min(each.casefold()).isascii()] == list(_clues.FOLDED)
