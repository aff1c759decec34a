"""Finds the work that cannot proceed until someone acts."""
