"""Assigns pending runs to workers."""
