"""Usage by namespace and demand by queue, for the API and for Prometheus."""
