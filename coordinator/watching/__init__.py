"""Monitoring of a running federation: its log, warnings and experiment trackers."""
