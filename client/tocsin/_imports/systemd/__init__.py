"""Translates systemd timers and their services. The rules are those of systemd 252."""
