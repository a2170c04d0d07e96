"""Evaluation metrics and data reports, computed from counts that add up across sites."""
