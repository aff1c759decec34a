"""Job and calendar definitions as users write them in files and options."""
