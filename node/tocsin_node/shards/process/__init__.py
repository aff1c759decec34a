"""The processes, folders and ports of one node's shards."""
