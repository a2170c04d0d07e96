"""Logs, Prometheus metrics and experiment trackers."""
