"""Turns an application's functions into jobs and handlers, before the worker runs."""
