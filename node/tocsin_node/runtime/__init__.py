"""Support for the node's process: sockets, logging, alarms, garbage collection and time slices."""
