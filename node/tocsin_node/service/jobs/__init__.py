"""JobService: job definitions, triggers, backfills and history."""
