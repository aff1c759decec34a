"""Holds, silent pauses and automatic pauses."""
