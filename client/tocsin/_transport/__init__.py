"""Connections to nodes: endpoints, leader hints, retries and deadlines."""
