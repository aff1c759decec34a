"""Sends each call to the shard that owns its namespace, and places new namespaces."""
