"""Masked rounds: the coordinator hands on what it cannot read, and learns a sum of updates alone."""
