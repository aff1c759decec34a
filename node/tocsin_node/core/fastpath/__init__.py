"""Batched versions of the most frequent commands. Results equal those of `rules`."""
