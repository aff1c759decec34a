"""A node's data folder: identity, journal, snapshots and disk reserve."""
