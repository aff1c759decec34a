"""Captures what attempts print and log, masks secrets in it, and uploads it as run logs."""
