"""Evaluation of an adapter on test data, and measurement of the cost of a training step."""
