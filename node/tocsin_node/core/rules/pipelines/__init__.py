"""Jobs that depend on other jobs (`after`, `needs`), and backfills and repairs."""
