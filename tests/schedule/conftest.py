"""A schedule as the evaluator sees it, and a seed that every random test prints."""

import random
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from tests.support.seeds import chosen_seed


@dataclass(frozen=True)
class Spec:
    kind: str = "cron"
    cron: str = "* * * * *"
    every_ms: int = 60_000
    at_time_ms: int = 0
    time_zone: str = "UTC"
    dst_gap: str = "auto"
    dst_fold: str = "auto"
    start_time_ms: int | None = None
    end_time_ms: int | None = None


@pytest.fixture
def spec() -> Callable[..., Spec]:
    """Makes a schedule: spec(cron="30 2 * * *", time_zone="Europe/Berlin")."""
    return Spec


@pytest.fixture
def rng() -> random.Random:
    """Has a fixed seed. `make chaos` sets a new one in TOCSIN_TEST_SEED."""
    return random.Random(chosen_seed())
