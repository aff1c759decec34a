"""Answers requests from the archive. Nothing here affects what runs."""
