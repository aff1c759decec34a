"""The Prometheus series that name the jobs that need attention (docs/operations/paging.md)."""
