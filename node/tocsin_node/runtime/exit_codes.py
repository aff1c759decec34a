"""The exit codes of a node; see `tocsin_node.__main__`."""

EXIT_OK = 0
EXIT_NOT_STARTED = 1
EXIT_USAGE = 2
EXIT_FATAL = 70  # EX_SOFTWARE
