"""Backs up and restores all shards of a cluster together."""
