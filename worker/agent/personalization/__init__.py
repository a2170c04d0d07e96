"""Personalization: local fine-tuning after a federation, selection on the test split, and a report of the gain."""
