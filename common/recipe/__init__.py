"""The training recipe: its numbers by version, and the pure rules that turn them into steps and weights."""
