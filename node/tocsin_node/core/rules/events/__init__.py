"""Alerts, deadlines and incidents, and their delivery to subscriptions."""
