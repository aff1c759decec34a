"""Metrics, health probes and checks of a node's host."""
