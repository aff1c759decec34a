"""The built-in workers, which run jobs that need no Python code."""
