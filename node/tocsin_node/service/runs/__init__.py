"""RunService: reading, changing and watching runs."""
