"""Translates other schedulers' definitions into job files. Nothing here contacts a cluster."""
