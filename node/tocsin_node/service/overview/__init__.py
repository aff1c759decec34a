"""Read-only summaries for the dashboard."""
