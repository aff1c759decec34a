"""The rules that the home, source and target shards apply when namespaces are moved."""
