"""Several workers on one device: each has it for one task at a time, in a fair order."""
