"""The RPCs about work that cannot proceed until someone acts. leader/stalls/ finds it."""
