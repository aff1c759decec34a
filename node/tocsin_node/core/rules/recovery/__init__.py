"""What a restore from a backup, or an outage, changes."""
