"""A few fixed swarm seeds, and what seeds can draw. `make chaos SIM=swarm` searches new ones."""

from contextlib import nullcontext
from dataclasses import fields
from itertools import chain

import pytest

from tests.product_sim import definitions
from tests.product_sim.actions import ACTIONS
from tests.product_sim.swarm import finishing, listed_parts
from tests.product_sim.swarm.handlers import HANDLERS
from tests.product_sim.swarm.seeds import ACTION_GROUPS, Swarm, play
from tocsin.types import Job
from tocsin_node.core.job_traits import TRAITS
from tocsin_node.core.model import FanOut

NOT_GENERATED = {
    "content_type": "nodes only pass it to workers",
    "labels": "only seeds with subscriptions edit those of jobs, and the fuzzer those of hosts",
    "inferred": "admission derives it from the settings that are left out",
    "hold_key": "it needs `in_order`, which the seeds of tests/product_sim/keys generate",
    "merges_days": "admission derives it from the parameters and schedules",
    "day_zone": "bad_deploys/edits.py and the fuzzer edit it",
    "calendars": "the leader derives it from `exclusions`",
    "notify": "actions/notifications.py creates the subscriptions, and the fuzzer edits them",
}
PUBLIC_NAMES = {
    "overlap": "overlap_policy",
    "misfire": "misfire_policy",
    "retry": "retry_policy",
    "fan_out": "each_host",
    "count": "parts",
    "names": "parts",
}
FAILED_ONCE = 40099, 50076, 50091, 50118, 70079, 80405, 82190, 1798972673183, 1798978389070
FAILED_ONCE += 1006304, 1006350, 7110001, 7220016, 7220060, 9000075, 9020010, 9030114, 416
FAILED_ONCE += 24000012, 26000027, 26000108, 26050154
FAILED_ONCE += 10080018, 10090018, 71092, 282, 2000155, 2000272, 5200026, 5200145
FAILED_ONCE += 6100002, 6100042


@pytest.mark.parametrize("seed", [*range(160), *FAILED_ONCE])
def test_a_swarm_seed_keeps_every_promise(seed):
    play(seed)


@pytest.mark.slow
def test_seeds_draw_every_action_and_handler():
    sims = [Swarm(seed, (), False) for seed in range(2_000)]
    drawn = {each for sim in sims for each in sim.actions + sim.behaviours}
    assert drawn >= {*chain(*ACTION_GROUPS, ACTIONS, HANDLERS)}


def test_every_job_field_is_edited_or_has_a_reason():
    edited = set()
    for seed in range(300):
        sim = finishing.in_some_seeds(Swarm, seed)(seed, (), False)
        with listed_parts.in_definitions() if listed_parts.is_drawn(seed) else nullcontext():
            old = definitions.new(sim, sim.jobs[-1])
            others = definitions.edited(sim, old), definitions.new(sim, old.name)
        for new in others:
            names = (each.name for each in fields(Job))
            edited.update(name for name in names if getattr(old, name) != getattr(new, name))
    stored = (*TRAITS, *FanOut.__struct_fields__)
    public = {PUBLIC_NAMES.get(name, name.removesuffix("_ms")) for name in stored}
    assert public - edited == NOT_GENERATED.keys()
