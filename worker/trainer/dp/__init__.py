"""Training with differential privacy (DP-SGD): per-record gradient clipping, and noise added to the sum."""
