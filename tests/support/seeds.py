"""The seed of a test that plays one random history."""

import os


def chosen_seed() -> int:
    """Prints and returns the seed. It is fixed, unless TOCSIN_TEST_SEED sets another."""
    seed = int(os.environ.get("TOCSIN_TEST_SEED") or 1)
    print(f"TOCSIN_TEST_SEED={seed}")
    return seed
