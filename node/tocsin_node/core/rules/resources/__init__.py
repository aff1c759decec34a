"""Limits on concurrency, rates, memory and the work of one log entry."""
