"""WorkerService: worker sessions, assignments and reports."""
