"""Faster, batched versions of frequent commands. They give the same state as core/rules/."""
