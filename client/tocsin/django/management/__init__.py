"""Management commands: `tocsin_worker` and `tocsin_sync`."""
