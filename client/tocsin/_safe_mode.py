"""The name by which clients recognize safe mode."""

# `tocsin restore --safe-mode` pauses this queue, and the mode lasts until that pause ends.
SAFE_MODE_QUEUE = "tocsin-safe-mode"
