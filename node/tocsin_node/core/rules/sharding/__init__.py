"""Rules that matter only in a cluster with shards."""
