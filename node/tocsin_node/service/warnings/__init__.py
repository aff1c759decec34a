"""Warnings about risky setups, such as one host or a short lease. No job need have a problem yet."""
