"""Moves namespaces between shards. The rules of each step are in `core/rules`."""
