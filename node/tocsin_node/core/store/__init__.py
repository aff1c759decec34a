"""The replicated state and its indexes."""
