"""Random workloads on real processes finish with no election and no lost run."""

import random

import pytest

from bench.mixed import FAULTS, run_once

HOST_STALL_MS = 250  # about half the shortest election timeout


def flags_of(seed):
    rng = random.Random(seed)
    mix = ["all", "rates", "calendars", "dependants"]
    mix += ["pinned"] * (seed % 2) + ["sync"] * (rng.random() < 0.25)

    def up_to(most):
        return rng.choice((most, rng.randint(1, most), round(most ** rng.random())))

    return [
        *("--jobs=10000", f"--seed={seed}", f"--mix={','.join(mix)}"),
        *(f"--namespaces={up_to(5_000)}", f"--queues={up_to(200)}", f"--handlers={up_to(500)}"),
        *(f"--workers={rng.randint(2, 8)}", f"--slots={rng.choice((100, 1_000, 4_000))}"),
    ]


@pytest.mark.parametrize("seed", range(20))
def test_a_random_workload_finishes_under_one_leader(seed):
    flags = flags_of(seed)
    print("python -m bench.mixed", *flags)
    found = run_once(*flags)
    stalls = found["longest_stall_ms"]
    if (
        found["elections"]
        and max(stalls, key=stalls.get) == "host"
        and stalls["host"] >= HOST_STALL_MS
    ):
        print(f"repeating: {found['elections']} elections, with stalls of {stalls} ms")
        found = run_once(*flags)
    print(found)
    assert not {name: found[name] for name in (*FAULTS, "elections") if found[name]}
