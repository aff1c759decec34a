"""Jobs, calendars and time zones: creating, editing and deleting them."""
