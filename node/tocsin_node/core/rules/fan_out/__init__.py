"""Parent runs, their children, and the roster of hosts."""
