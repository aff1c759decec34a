"""The list of undone work: its only writer, and what the ends of runs and skipped times add."""
