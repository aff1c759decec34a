"""Splits the calls that span shards and merges their answers. `service.py` has the table."""
