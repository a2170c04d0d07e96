"""The worker's Prometheus metrics and experiment tracking."""
