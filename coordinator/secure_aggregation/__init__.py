"""Secure aggregation: the coordinator relays messages that it cannot read, and learns only the sum of the updates."""
