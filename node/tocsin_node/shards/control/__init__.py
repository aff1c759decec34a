"""Manages the shards as a group: adding and removing them, their members, leaders and queues."""
