"""Warnings about risky setups, such as one host or a short lease. They never page."""
