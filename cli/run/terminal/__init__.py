"""A worker in a terminal: its progress line, its result and its log file."""
