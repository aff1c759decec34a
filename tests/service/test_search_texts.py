import random
from types import SimpleNamespace

import pytest

from tocsin_node.core.model import Job, JobSpec
from tocsin_node.service._pages import SortedNames
from tocsin_node.service.overview import _search


@pytest.mark.parametrize("seed", range(5))
def test_cached_ranges_find_what_a_full_scan_finds(seed, monkeypatch):
    monkeypatch.setattr(_search, "RANGE_JOBS", 3)
    rng, jobs, texts = random.Random(seed), {}, _search.SearchTexts()
    state = SimpleNamespace(jobs=jobs)

    def candidates(word, prefixes=("",), after=""):
        batches = texts.batches(jobs, SortedNames(jobs), [word], prefixes=prefixes, after=after)
        return [name for batch in batches for name in batch]

    for _ in range(400):
        name = f"{rng.choice('abc')}/{rng.randrange(20)}"
        jobs[name] = Job(name, JobSpec("h", description=rng.choice("UVWXYZ")), *[1] * 7)
        if rng.random() < 0.3:
            del jobs[name]
        texts.on_changes(SimpleNamespace(restored=False, state=state, edited=[name]))
        word, after = rng.choice("uvwxyz"), rng.choice(["", name])
        prefixes = rng.choice([("",), ("b/",), ("a/", "c/")])
        matching = [name for name in sorted(jobs) if word in _search.search_text(jobs[name])]
        assert [name for name in candidates(word, prefixes, after) if name in matching] == [
            name for name in matching if name > after and name.startswith(prefixes)
        ]
    candidates("absent")
    assert candidates("absent") == []
