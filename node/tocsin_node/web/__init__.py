"""The dashboard and HTTP API: a separate process that calls the nodes with each user's token."""
