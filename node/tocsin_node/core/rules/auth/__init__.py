"""Principals, tokens, sessions and the access log."""
