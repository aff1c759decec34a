"""Copies access rules, the shard list and the directory from the home shard to the others."""
