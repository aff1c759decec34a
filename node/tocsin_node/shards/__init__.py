"""Makes several Raft groups act as one cluster. See docs/internals/shards.md."""
