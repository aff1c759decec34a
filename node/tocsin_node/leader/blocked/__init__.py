"""Finds the work that cannot proceed until someone acts, for the API and for notifications."""
