"""Supervision of the trainer process or a custom training script."""
