"""Checking backups, and restoring a cluster from one."""
