"""Process support: sockets, signals, logging, alarms, garbage collection and time slices."""
