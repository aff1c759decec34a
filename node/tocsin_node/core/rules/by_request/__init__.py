"""Changes that a user asks for in existing runs, such as cancelling or retrying them."""
